from tests.docs.figures import pages


def test_the_pages_show_the_figures_of_the_benchmark_data():
    for path, text in pages().items():
        assert path.read_text() == text, "run `make bench-docs`"
