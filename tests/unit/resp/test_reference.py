from scripts.write_redis_commands import PAGE, page


def test_the_reference_lists_every_command_and_difference() -> None:
    assert PAGE.read_text() == page(), "run `make redis-commands`"
