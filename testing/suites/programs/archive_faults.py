"""Faults for the drill of the archive: clocks that step, and an S3 that throttles."""

import os
import select
import socket
import socketserver
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ..commands import run

# Shifts the wall clock of `funk proxy` by the length of a file, in seconds. Commands and archivers keep the right time.
SHIFT = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>

static int is_proxy;

__attribute__((constructor)) static void start(int count, char **words) {
    is_proxy = count > 1 && strcmp(words[1], "proxy") == 0;
}

int clock_gettime(clockid_t id, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(id, time), error = errno;
    struct stat file;
    if (is_proxy && id == CLOCK_REALTIME && stat(OFFSET_FILE, &file) == 0) time->tv_sec += file.st_size;
    errno = error;
    return result;
}
"""
SLOW_DOWN_BODY = b"<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>"
SLOW_DOWN = b"HTTP/1.1 503 Slow Down\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%b" % (len(SLOW_DOWN_BODY), SLOW_DOWN_BODY)


class Clocks(ExitStack):
    """The wall clocks of the proxies that get `variables`."""

    def __init__(self) -> None:
        super().__init__()
        folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self._offset, source, library = folder / "offset", folder / "shift.c", folder / "shift.so"
        self._offset.touch()
        source.write_text(SHIFT)
        run("cc", "-shared", "-fPIC", f'-DOFFSET_FILE="{self._offset}"', "-o", library, source, "-ldl")
        self.variables = {"LD_PRELOAD": str(library)}

    def set_ahead(self, seconds: int) -> None:
        os.truncate(self._offset, seconds)


class Throttle(socketserver.ThreadingTCPServer):
    """Relays connections to a port, and can respond with 503 in its place."""

    daemon_threads = True
    request_queue_size = 256

    def __init__(self, port: int) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self._port, self._until, self._planned = port, 0.0, list[tuple[bytes, int]]()

    def begin_at(self, request: bytes, seconds: int) -> None:
        """Throttles for so long, from the first request that begins with these bytes."""
        self._planned = [(request, seconds)]

    def is_throttling(self) -> bool:
        return time.monotonic() < self._until

    def _rejects(self, data: bytes) -> bool:
        for request, seconds in self._planned:
            if data.startswith(request):
                self._until, self._planned = time.monotonic() + seconds, []
        return self.is_throttling()

    def finish_request(self, request: object, client_address: object) -> None:
        assert isinstance(request, socket.socket)
        with suppress(OSError), socket.create_connection(("127.0.0.1", self._port)) as server:
            for end in request, server:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := (source := select.select([request, server], [], [])[0][0]).recv(1 << 16):
                if source is request and self._rejects(data):
                    request.sendall(SLOW_DOWN)
                    # Closing with unread data would reset the connection.
                    while request.recv(1 << 16):
                        pass
                    return
                (server if source is request else request).sendall(data)


@contextmanager
def throttle() -> Iterator[Throttle]:
    """Puts a relay in front of the storage that AWS_ENDPOINT_URL names, and sets that variable to the relay."""
    with Throttle(int(os.environ["AWS_ENDPOINT_URL"].rpartition(":")[2])) as relay:
        os.environ["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{relay.server_address[1]}"
        threading.Thread(target=relay.serve_forever, daemon=True).start()
        try:
            yield relay
        finally:
            relay.shutdown()
