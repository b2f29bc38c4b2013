"""A local server that follows Cloudflare's API reference for zones, DNS records, batches and the rate limit."""

import copy
import json
import socketserver
import threading
import time
from http.server import BaseHTTPRequestHandler
from ipaddress import ip_address
from itertools import count
from math import ceil, inf
from urllib.parse import parse_qsl, urlsplit

from tests.support.name_server import NAME, ZONE
from tests.support.notify.receivers import Serving

TOKEN, READ_ONLY_TOKEN = "only-for_tests-only-for_tests-only-for_t", "read-only_token"
LIMIT, WINDOW_S = 1200, 300
RECORDS = f"/zones/{'f' * 32}/dns_records"


class ApiError(Exception):
    """The arguments are the HTTP status and Cloudflare's code."""


class CloudflareApi(Serving, socketserver.ThreadingTCPServer):
    """`history` has NAME's addresses after each batch. `override` is a status and body that replace the next answer."""

    request_queue_size = 256

    def __init__(self, tls=None, address="127.0.0.1", port=0, now=time.monotonic):
        super().__init__((address, port), Handler)
        self.zones = [{"id": "f" * 32, "name": ZONE, "status": "active"}]
        self.records, self.requests, self.history = {}, [], []
        self.now, self.ids, self.lock = now, count(1), threading.RLock()
        self.blocked_until_s, self.may_write, self.override = -inf, True, None
        self.before_batch = lambda: None
        self.start(tls)
        self.url = f"{'https' if tls else 'http'}://{address}:{self.port}/client/v4"

    def put(self, content, **fields):
        """Add a record without any check."""
        record = {"id": f"{next(self.ids):032x}", "name": NAME, "type": "AAAA" if ":" in content else "A"}
        record |= {"content": content, "ttl": 60, "proxied": False, "comment": None} | fields
        self.records[record["id"]] = record
        return dict(record)

    def addresses(self, name=NAME):
        with self.lock:
            return {x["content"] for x in self.records.values() if x["name"] == name and x["type"] in ("A", "AAAA")}

    def used(self):
        return sum(at_s > self.now() - WINDOW_S for at_s in self.requests)

    def answer(self, method, path, query, authorization, body):
        self.requests.append(self.now())
        if self.used() > LIMIT:
            self.blocked_until_s = self.now() + WINDOW_S
        if self.now() < self.blocked_until_s:
            raise ApiError(429, 971)
        if authorization not in (f"Bearer {TOKEN}", f"Bearer {READ_ONLY_TOKEN}"):
            raise ApiError(403, 9109)
        if (method, path) == ("GET", "/zones"):
            return page([x for x in self.zones if query.get("name") in (None, x["name"])], query)
        if (method, path) == ("GET", RECORDS):
            return page([x for x in self.records.values() if query.get("name.exact") in (None, x["name"])], query)
        if READ_ONLY_TOKEN in authorization or not self.may_write:
            raise ApiError(403, 10000)
        if method == "DELETE" and path.startswith(RECORDS):
            return self.batch(deletes=[{"id": path.rpartition("/")[2]}])
        if (method, path) == ("POST", f"{RECORDS}/batch"):
            return self.batch(**json.loads(body))
        raise ApiError(400, 7003)

    def batch(self, deletes=(), patches=(), posts=()):
        if any(each["id"] not in self.records for each in (*deletes, *patches)):
            raise ApiError(404, 81044)
        for each in (*patches, *posts):
            if not each.keys() >= {"name", "type", "ttl"} or not (each["ttl"] == 1 or 60 <= each["ttl"] <= 86_400):
                raise ApiError(400, 9021)
        for each in posts:
            if ip_address(each["content"]).version != {"A": 4, "AAAA": 6}[each["type"]]:
                raise ApiError(400, 9005)
            if ip_address(each["content"]) in map(ip_address, self.addresses(each["name"])):
                raise ApiError(400, 81058)
        deleted = [self.records.pop(each["id"]) for each in deletes]
        for each in patches:
            self.records[each["id"]].update(each)
        added = [self.put(**each) for each in posts]
        self.history.append(self.addresses())
        return {"result": {"deletes": deleted, "patches": [self.records[x["id"]] for x in patches], "posts": added}}


def page(items, query):
    number, size = int(query.get("page", 1)), int(query.get("per_page", 20))
    result = copy.deepcopy(items[(number - 1) * size : number * size])
    info = {"page": number, "per_page": size, "count": len(result), "total_count": len(items)}
    return {"result": result, "result_info": info | {"total_pages": ceil(len(items) / size)}}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        api, url = self.server, urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        request = url.path.removeprefix("/client/v4"), dict(parse_qsl(url.query)), self.headers["Authorization"], body
        if self.command == "POST":
            api.before_batch()
        with api.lock:
            try:
                status, document = 200, {"success": True, "errors": []} | api.answer(self.command, *request)
            except ApiError as error:
                status, code = error.args
                document = {"success": False, "errors": [{"code": code, "message": "refused"}], "result": None}
            status, text = api.override or (status, json.dumps(document | {"messages": []}))
            api.override = None
        self.send_response(status)
        if api.now() < api.blocked_until_s:
            self.send_header("Retry-After", str(ceil(api.blocked_until_s - api.now())))
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    do_POST = do_DELETE = do_GET

    def log_message(self, *arguments):
        pass
