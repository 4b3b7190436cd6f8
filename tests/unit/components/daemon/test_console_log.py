"""The handler that writes to a node's standard error until its log has started."""

import logging

from covey.components.daemon.process.console import ConsoleLog


def test_a_message_that_does_not_match_its_arguments_is_reported(capfd):
    ConsoleLog("node").emit(logging.LogRecord("plugin", logging.ERROR, __file__, 1, "%d disks", ("two",), None))
    assert "%d disks" in capfd.readouterr().err
