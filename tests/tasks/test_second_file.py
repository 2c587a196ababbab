"""A relative path creates no second database if the first is in or above the app's folder."""

import runpy

import pytest

import mqlite


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Starts the program `site/shop/tasks.py` in a folder, and returns all files."""
    (module := tmp_path / "site/shop/tasks.py").parent.mkdir(parents=True)

    def start(folder, location="jobs.db", in_test=False):
        module.write_text(f"import mqlite\napp = mqlite.App({location!r})\n")
        (tmp_path / folder).mkdir(parents=True, exist_ok=True)
        monkeypatch.chdir(tmp_path / folder)
        if not in_test:
            monkeypatch.delenv("PYTEST_CURRENT_TEST", raising=False)
        app = runpy.run_path(str(module))["app"]
        try:
            app.task(lambda: None, name="report").enqueue()
        finally:
            app.close()
        return sorted(
            each.parent.relative_to(tmp_path).as_posix() for each in tmp_path.rglob("*.db")
        )

    return start


@pytest.mark.parametrize("location", ["jobs.db", "file:jobs.db", "sqlite:///jobs.db"])
@pytest.mark.parametrize(("first", "second"), [("site", "home"), ("site/shop", "site/scripts")])
def test_a_program_in_another_folder_is_refused(start, tmp_path, location, first, second):
    start(first, location)
    with pytest.raises(mqlite.InvalidArgument, match="absolute path") as refusal:
        start(second, location)
    assert all(str(tmp_path / each / "jobs.db") in str(refusal.value) for each in (first, second))
    assert start(first, location) == [first]


def test_a_first_start_and_an_existing_file_are_not_refused(start, tmp_path):
    assert start("data/one") == ["data/one"]
    assert start("data/two") == ["data/one", "data/two"]
    assert start("site") == start("data/one") == ["data/one", "data/two", "site"]


def test_a_file_above_the_current_directory_is_another_programs(start):
    start(".")
    assert start("site") == [".", "site"]


def test_a_test_in_an_empty_folder_gets_its_own_file(start, monkeypatch):
    start("site")
    monkeypatch.setenv("PYTEST_CURRENT_TEST", "test_a.py::test_a (call)")
    assert start("empty", in_test=True) == ["empty", "site"]
