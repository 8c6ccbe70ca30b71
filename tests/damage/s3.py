"""An S3 server whose objects are the files of a directory, so that they can be copied and damaged like any other file."""

import os
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

MODIFIED = "2026-01-01T00:00:00Z"


def serve(root: Path, address: tuple[str, int]) -> None:
    """Serves each folder of `root` as a bucket until the process ends. It checks no signature, and takes no parts."""
    server = ThreadingHTTPServer(address, Handler)
    server.root = root
    # Killed nodes leave broken connections.
    server.handle_error = lambda *_: None
    threading.Thread(target=server.serve_forever, daemon=True).start()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_) -> None:
        pass

    def file(self) -> Path:
        return self.server.root / unquote(urlsplit(self.path).path).lstrip("/")

    def body(self) -> bytes:
        return self.rfile.read(int(self.headers["Content-Length"]))

    def reply(self, status: int, body: bytes = b"", headers: dict | None = None) -> None:
        self.send_response(status)
        usual = {"Content-Length": len(body), "ETag": '"0"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        for name, value in (usual | (headers or {})).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def refuse(self, status: int, code: str) -> None:
        self.reply(status, f"<Error><Code>{code}</Code></Error>".encode())

    def do_PUT(self) -> None:
        data, file, staged = self.body(), self.file(), self.server.root / f"upload-{threading.get_ident()}"
        file.parent.mkdir(parents=True, exist_ok=True)
        staged.write_bytes(data)
        os.replace(staged, file)
        self.reply(200)

    def do_DELETE(self) -> None:
        self.file().unlink(missing_ok=True)
        self.reply(204)

    def do_POST(self) -> None:
        keys = re.findall("<Key>(.*?)</Key>", self.body().decode())
        for key in keys:
            (self.file() / key).unlink(missing_ok=True)
        deleted = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
        self.reply(200, f"<DeleteResult>{deleted}</DeleteResult>".encode())

    def do_GET(self) -> None:
        if "list-type" in (query := parse_qs(urlsplit(self.path).query)):
            return self.list(query.get("prefix", [""])[0])
        try:
            if not self.file().stat().st_mode & 0o400:
                return self.refuse(403, "AccessDenied")
            data = self.file().read_bytes()
        except FileNotFoundError:
            return self.refuse(404, "NoSuchKey")
        if not (wanted := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))):
            return self.reply(200, data)
        first, last = int(wanted[1]), min(int(wanted[2]), len(data) - 1)
        if first > last:
            return self.refuse(416, "InvalidRange")
        self.reply(206, data[first:last + 1], {"Content-Range": f"bytes {first}-{last}/{len(data)}"})

    do_HEAD = do_GET

    def list(self, prefix: str) -> None:
        def entry(path: Path) -> str:
            if path.is_dir():
                return f"<CommonPrefixes><Prefix>{prefix}{path.name}/</Prefix></CommonPrefixes>" * any(path.iterdir())
            return f"<Contents><Key>{prefix}{path.name}</Key><Size>0</Size><LastModified>{MODIFIED}</LastModified></Contents>"

        entries = sorted(map(entry, (self.file() / prefix).glob("*")))
        self.reply(200, f"<ListBucketResult>{''.join(entries)}</ListBucketResult>".encode())
