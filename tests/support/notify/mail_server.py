"""A real SMTP server on loopback: aiosmtpd, with optional TLS."""

import email
import email.policy
import time

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

from tests.support.etcd.cluster import free_ports


class SmtpReceiver:
    """Accepts any login. `refusals` maps "MAIL", "DATA" or a recipient's address to the status that it gets."""

    def __init__(self, tls=None, refusals=None):
        self.mails, self.refusals, (self.port,) = [], dict(refusals or {}), free_ports(1)
        self._server = Controller(
            self,
            "127.0.0.1",
            self.port,
            ssl_context=tls,
            ready_timeout=60,
            server_hostname="mail.example.net",
            authenticator=lambda *_: AuthResult(success=True),
            auth_require_tls=False,
        )
        self._server.start()

    def __enter__(self):
        return self

    def __exit__(self, *error):
        self._server.stop()

    def to(self, address):
        return [mail for mail in self.mails if address in mail.get_all("Delivered-To")]

    async def handle_MAIL(self, server, session, envelope, address, options):
        envelope.mail_from = address
        return self._answer("MAIL")

    async def handle_RCPT(self, server, session, envelope, address, options):
        if address not in self.refusals:
            envelope.rcpt_tos.append(address)
        return self._answer(address)

    async def handle_DATA(self, server, session, envelope):
        if "DATA" not in self.refusals:
            mail = email.message_from_bytes(envelope.content, policy=email.policy.default)
            for address in envelope.rcpt_tos:
                mail["Delivered-To"] = address
            mail.at_s = time.time()
            self.mails.append(mail)
        return self._answer("DATA")

    def _answer(self, key):
        return f"{self.refusals[key]} refused" if key in self.refusals else "250 OK"
