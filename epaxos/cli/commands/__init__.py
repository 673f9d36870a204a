"""The options and help of each command. A command imports what does its work only when it runs.

To add one, declare it with its help and an example in a new file here, which lists it in `COMMANDS`. `SECTIONS` of
`cli/app.py` gives it a heading in the help, unless only maintainers need it. Take errors, exit codes and progress from
`runtime/terminal/console.py`. With `--json`, print only JSON to stdout. Then run `make docs`.
"""
