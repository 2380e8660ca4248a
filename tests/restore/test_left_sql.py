"""No name can add a statement to the script of a restore, or take one out of its comment."""

from bkctl.restore.left_sql import LeftSql, Phase, write_script
from bkctl.user_data import private


def test_each_statement_and_comment_is_one_line():
    name = "a\nDROP DATABASE b;\r"
    statement = f"ALTER TABLE `{name}` CACHE"
    part = LeftSql(Phase.CACHE, (private(statement),), private(name), is_deferred=True)
    assert write_script([part, LeftSql(Phase.REPAIR, ("DO 1;",))]).splitlines() == [
        "DO 1;",
        "-- a DROP DATABASE b; ",
        f"-- SET @bkctl_text = _utf8mb4 x'{statement.encode().hex()}';",
        "-- PREPARE bkctl_text FROM @bkctl_text;",
        "-- EXECUTE bkctl_text;",
    ]


def test_the_session_is_set_up_for_text_that_depends_on_it():
    for statement in ("ALTER TABLE `é` CACHE", r"DO '\\'"):
        names, mode, last = write_script([LeftSql(Phase.CACHE, (statement,))]).splitlines()
        assert (names, last) == ("SET NAMES utf8mb4;", f"{statement};")
        assert "NO_BACKSLASH_ESCAPES" in mode
