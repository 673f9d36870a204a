"""The code that tests share, and the programs that run the checks. Tests import nothing from one another.

`conftest.py` has pytest rewrite the assertions of these modules, after it has imported this one: PYTEST_DONT_REWRITE.
"""
