"""Run moto's server with atomic conditional writes, as in S3.

    python s3_server.py PORT

moto checks the condition and writes in separate steps, so two concurrent writes could both succeed.
"""

from __future__ import annotations

import io
import sys
import threading

from moto.server import DomainDispatcherApplication, MotoRequestHandler, create_backend_app
from werkzeug.serving import run_simple
from werkzeug.wsgi import get_input_stream


def serve(port: int) -> None:
    moto, one_at_a_time = DomainDispatcherApplication(create_backend_app), threading.Lock()

    def answer(environ, start_response):
        is_conditional = "HTTP_IF_MATCH" in environ or "HTTP_IF_NONE_MATCH" in environ
        if not is_conditional or environ["REQUEST_METHOD"] in ("GET", "HEAD"):
            return moto(environ, start_response)
        # Read before the others are held up: a test may let it come slowly.
        environ["wsgi.input"] = io.BytesIO(get_input_stream(environ).read())
        with one_at_a_time:
            return moto(environ, start_response)

    run_simple("127.0.0.1", port, answer, threaded=True, request_handler=MotoRequestHandler)


if __name__ == "__main__":
    serve(int(sys.argv[1]))
