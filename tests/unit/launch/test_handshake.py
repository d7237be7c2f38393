"""A client joins only the listener whose address it has, and a listener accepts only such clients."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from hpcps.launch.handshake import Listener, connect, greeting_of


@pytest.fixture
def listener():
    made = Listener(is_local=True)
    with made.socket:
        made.socket.settimeout(60)
        yield made


def first_line(listener, greeting):
    with listener.socket.accept()[0] as connection, connection.makefile("rb") as lines:
        connection.sendall(greeting)
        return lines.readline()


def test_a_client_skips_the_listener_of_another_job_and_tells_it_nothing(listener):
    with ThreadPoolExecutor(1) as pool:
        client = pool.submit(connect, f"{listener.address},127.0.0.1", 3, "node")
        assert first_line(listener, greeting_of("another token")) == b""
        assert listener.identify(first_line(listener, listener.greeting)) == ["3", "node"]
        with client.result() as connection:
            assert connection.gettimeout() is None


def test_a_client_that_finds_no_listener_gets_an_error(listener):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(first_line, listener, greeting_of("another token"))
        with pytest.raises(OSError, match="none of its addresses"):
            connect(listener.address)


@pytest.mark.parametrize("line", [b"", b"token 1\n", "é\n".encode()])
def test_a_line_without_the_token_is_refused(listener, line):
    with pytest.raises(ValueError, match=r"wrong token|not enough values"):
        listener.identify(line)
