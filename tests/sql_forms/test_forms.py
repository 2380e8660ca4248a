"""A form ignores names, literals and repetitions, and a test fails on one that is not listed."""

from fnmatch import filter as matching
from unittest.mock import Mock

import pytest

from tests.sql_forms.forms import examples_of_new_forms, forms_of, read_statements, statements_in
from tests.sql_forms.printed import WATCHED
from tests.sql_forms.watch import FormWatch
from tests.support.oracles import ROOT

RENAME = "RENAME TABLE `a`.`b` TO `c`.`d`"
QUERY = "SELECT variable_value FROM mysql.tidb WHERE variable_name = 'new_collation_enabled'"


def test_names_literals_and_repetitions_do_not_matter():
    few = "INSERT INTO `t` (`a`, `b`, `c`) VALUES (1, 2, 3), (4, 5, 6)"
    rows = ", ".join([r"('it''s \' (', -1.5e-3, x'00', 0x1F)"] * 9)
    assert forms_of(f"INSERT INTO `d`.`a``,'` (`e`, `f`, `g`, `h`)\nVALUES {rows}") == forms_of(few)


@pytest.mark.parametrize(
    "wrong",
    [
        "UPDATE `t` SET `a` = f(1) WHRE `b` = 2 AND c = @@d",
        "UPDATE `t` SET `a` = g(1) WHERE `b` = 2 AND c = @@d",
        "UPDATE `t` SET `a` = f(1) WHERE `b` = 2 AND e = @@d",
        "UPDATE `t` SET `a` = f(1) WHERE `b` = 2 AND c = @@e",
        "UPDATE `t` SET `a` = f(1) WHERE `b` = 2, c = @@d",
        "UPDATE `t` SET `a` = f(1,) WHERE `b` = 2 AND c = @@d",
        "UPDATE `t` SET `a` = f(1 WHERE `b` = 2 AND c = @@d",
    ],
)
def test_every_other_word_and_the_punctuation_matter(wrong):
    right = "UPDATE `t` SET `a` = f(1) WHERE `b` = 2 AND c = @@d"
    assert list(examples_of_new_forms([wrong, right], [right])) == [wrong]


def test_a_script_is_divided_and_its_prepared_text_is_a_statement():
    prepare = r"PREPARE p FROM 'DO ''a;\n'''"
    script = f"-- it's; a comment\nDROP TABLE `a;'`; {prepare};\n"
    assert list(statements_in(script)) == ["DROP TABLE `a;'`", prepare, "DO 'a;\n'"]


def end_test(watch):
    item = Mock(get_closest_marker=lambda name: None, location=["tests/test_a.py"])
    list(watch.pytest_runtest_call(item))


@pytest.mark.parametrize("wrong", [RENAME.replace("TO", "INTO"), QUERY.replace("WHERE", "WHRE")])
def test_only_the_test_that_sends_a_new_form_fails(wrong):
    watch = FormWatch()
    watch.note(wrong)
    with pytest.raises(pytest.fail.Exception, match="make sql-forms TESTS=tests/test_a"):
        end_test(watch)
    watch.note(f"{RENAME}; {QUERY}")
    end_test(watch)


def test_a_recording_gets_the_new_statements_instead(tmp_path):
    watch = FormWatch(str(tmp_path / "recording"))
    watch.note(f"{RENAME}; RENAME IT")
    end_test(watch)
    assert read_statements(tmp_path / "recording") == ["RENAME IT"]


def test_the_tests_of_printed_statements_exist():
    files = [str(each.relative_to(ROOT)) for each in (ROOT / "tests").rglob("test_*.py")]
    assert [each for each in WATCHED if not matching(files, each)] == []
