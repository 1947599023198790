"""Stands in for a model's server: slow to load, streams made-up tokens, and ends at SIGTERM without draining."""

import http.server
import os
import sys
import time

LOADED = time.monotonic() + 0.5


class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200 if time.monotonic() > LOADED else 503)
        self.end_headers()

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.do_GET()
        for _ in range(15):
            self.wfile.write(f"data: replica {os.environ['BERTH_JOB_ID']} of {sys.argv[2]}\n\n".encode())
            time.sleep(0.1)
        self.wfile.write(b"data: [DONE]\n\n")


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128


Server(("", int(sys.argv[1])), Handler).serve_forever()
