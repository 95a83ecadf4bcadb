"""A mock of the Kubernetes API that takes merge patches of the ConfigMaps and Secrets in its working directory.

Each object is a directory with a file for each entry, as in a volume. The arguments are the objects that the Role may
patch, such as `secrets/bus-credentials`.
"""

import json
import ssl
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

TOKEN = Path("secrets/bus-credentials-token")


class Objects(BaseHTTPRequestHandler):
    def do_PATCH(self) -> None:
        patch = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        name = self.path.removeprefix("/api/v1/namespaces/shop/")
        if self.headers["Authorization"] != f"Bearer {(TOKEN / 'token').read_text()}" or name not in sys.argv[1:]:
            return self.send_error(403)
        if self.headers["Content-Type"] != "application/merge-patch+json":
            return self.send_error(415)
        for entry, text in patch["stringData" if name.startswith("secrets/") else "data"].items():
            Path("entry").write_text(text)
            Path("entry").rename(Path(name, entry))
        self.send_response(200)
        self.end_headers()


if __name__ == "__main__":
    server = HTTPServer(("", 443), Objects)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(TOKEN / "ca.crt", "tls.key")
    server.socket = tls.wrap_socket(server.socket, server_side=True)
    server.serve_forever()
