"""The page about packages shows the programs that `python -m tests.e2e.packages` runs."""

from tests.e2e.packages.page import PAGE, WORKS, page, programs, results


def test_the_page_is_that_of_the_programs() -> None:
    text = PAGE.read_text(encoding="utf-8")
    assert text == page(results(text)), "run `python -m tests.e2e.packages --write`"


def test_each_program_is_about_a_package_of_its_own_and_has_a_result() -> None:
    packages = [each.package for each in programs()]
    assert len(set(packages)) == len(packages) > 8
    found = results(PAGE.read_text(encoding="utf-8"))
    assert set(found) == set(packages) and set(found.values()) <= {WORKS}
