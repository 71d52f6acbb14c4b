"""Errors for unexpected or missing responses, invalid addresses and unreadable credentials."""

import os
import socket
import tempfile
import unittest
from pathlib import Path
from unittest.mock import patch

from mock_case import CONTENDED, LONG_CALL_TIMEOUT, MockTestCase, override
from mock_proxy import Mock, granted, lock_service

import redlockd
from redlockd import config, manager


class ErrorTestCase(MockTestCase):
    def error(self, server, kind=redlockd.Unavailable, **options):
        """Returns the message of the error that an acquire raises."""
        with patch.object(manager, "RETRY_TIMEOUT", 0), redlockd.Client(server, **options) as client:
            with self.assertRaises(kind) as raised:
                client.lock("a").acquire()
        return str(raised.exception)


class UnexpectedResponses(ErrorTestCase):
    def test_non_redlockd_response_is_described(self):
        page = b"<html>\x1b[31m502 Bad Gateway</html>"
        huge = b"HTTP/1.1 200 OK\r\ncontent-length: 5000000\r\n\r\n"
        endless = b"HTTP/1.1 200 OK\r\n\r\n" + b"x" * 5_000_000
        chunks = (
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n" + (b"fffff\r\n" + b"x" * 0xFFFFF + b"\r\n") * 5
        )
        for response, expected in (
            ((502, page), "not a redlockd response (HTTP 502, text/html); check the address"),
            ((200, page), "HTTP 200, text/html"),
            ((200, b"{} {}"), "not a redlockd response"),
            ((200, b'{"a": "\xff"}'), "not a redlockd response"),
            ((200, b"[]"), "not a redlockd response"),
            ((200, b"[" * 100_000), "not a redlockd response"),
            ((307, {"location": "http://elsewhere"}), "HTTP 307"),
            ((200, huge), "larger than 4 MiB"),
            ((200, endless), "larger than 4 MiB"),
            ((200, chunks), "larger than 4 MiB"),
            ((200, b"HTTP/1.1 200 OK\r\ncontent-length: -5\r\n\r\n"), "malformed HTTP response"),
            ((200, b"HTTP/1.1\r\n\r\n"), "malformed HTTP response"),
            ((200, b"HTTP/1.1 200 OK\r\nx: " + b"x" * 100_000 + b"\r\n\r\n"), "malformed HTTP response"),
        ):
            with self.subTest(expected), Mock(lambda call, message, response=response: response, "text/html") as server:
                text = self.error(server.url)
                self.assertIn(expected, text)
                self.assertNotIn("\x1b", text)
                self.assertIn(server.url, text)

    def test_invalid_grant_is_rejected(self):
        responses = [{}, {"granted": 1}, {"granted": None}, {"contended": []}]
        for lease in (
            {"validity": "10"},
            {"validity": "nans"},
            {"validity": "infs"},
            {"validity": "-1s"},
            {"validity": 10},
            {"validity": ["s"]},
            {"fencingToken": None},
            {"fencingToken": "x"},
            {"lockId": 7},
            {"servedFor": {}},
        ):
            responses.append({"granted": {**granted()[1]["granted"], **lease}})
        for response in responses:
            with self.subTest(response), Mock(lambda call, message, response=response: (200, response)) as server:
                self.assertIn("missing or invalid fields", self.error(server.url))

    def test_timeout_and_connection_errors_are_described(self):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            url = f"127.0.0.1:{listener.getsockname()[1]}"
            self.set_call_timeout(0.2)
            self.assertIn("timed out", self.error(url))
        self.set_call_timeout(LONG_CALL_TIMEOUT)
        self.assertIn("Connect call failed", self.error(url))
        self.assertIn("No such file", self.error("unix:/nowhere/redlockd.sock"))

    def test_chunked_response_with_connection_close_is_accepted(self):
        def handler(call, message):
            status, body = lock_service(call, message)
            text = str(body).replace("'", '"').encode()
            head = b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n"
            head += b"Transfer-Encoding: chunked\r\nconnection: close\r\n\r\n"
            return status, head + b"%x;a=b\r\n%s\r\n0\r\nx: y\r\n\r\n" % (len(text), text)

        with Mock(handler) as server, redlockd.Client(server.url) as client, client.lock("a") as lease:
            self.assertEqual(lease.token, 7)


class Addresses(unittest.TestCase):
    def test_valid_addresses_are_parsed(self):
        for text, expected in (
            ("http://127.0.0.1:50051", ("127.0.0.1", 50051, False, "")),
            ("proxy", ("proxy", 80, False, "")),
            (" proxy:1/ ", ("proxy", 1, False, "")),
            ("https://proxy", ("proxy", 443, True, "")),
            ("[::1]:50051", ("::1", 50051, False, "")),
            ("unix:/run/a.sock", ("", 0, False, "/run/a.sock")),
            ("unix:///run/a.sock", ("", 0, False, "/run/a.sock")),
        ):
            [address] = config.parse(text)
            self.assertEqual((address.host, address.port, address.is_encrypted, address.socket), expected)
        self.assertEqual(len(config.parse("a, b:2 ,,unix:/c")), 3)
        self.assertEqual(len(config.parse(["a", "b"])), 2)

    def test_invalid_addresses_are_rejected(self):
        for text in ("", ",", "ftp://a", "http://", "a:b", "a:99999", "http://a/path", "http://a?b", "unix:a", "[::1"):
            with self.subTest(text), self.assertRaises(redlockd.Invalid):
                redlockd.Client(text)
        with self.assertRaises(redlockd.Invalid) as raised:
            redlockd.Client("http://user:password@a")
        self.assertNotIn("password@", str(raised.exception))

    def test_bare_address_means_https_with_a_tls_file(self):
        for files in ({"CA": "ca"}, {"CA": "ca", "TOKEN": "t"}, {"CERT": "cert", "KEY": "key"}):
            variables = {f"REDLOCKD_{name}_FILE": file for name, file in files.items()}
            addresses, _ = config.from_environment({**variables, "REDLOCKD_SERVER": "a:1,localhost,http://b,unix:/c"})
            self.assertEqual(
                [(address.port, address.is_encrypted) for address in addresses],
                [(1, True), (443, True), (80, False), (0, False)],
            )
        addresses, _ = redlockd.Client("a:1", ca_file="ca")._settings()
        self.assertEqual(addresses[0].url, "https://a:1")

    def test_bare_address_with_only_a_token_must_be_loopback(self):
        for text in ("LOCALHOST:1", "127.0.0.2:1", "[::1]:1", "http://a:1", "unix:/a"):
            [address] = config.parse(text, config.Credentials(token_file="t"))
            self.assertFalse(address.is_encrypted)
        for text in ("a:1", "192.0.2.1:1", "localhost.invalid:1", "127.0.0.1.invalid:1"):
            with self.assertRaisesRegex(redlockd.Invalid, f"write https://{text}, or http://{text}"):
                redlockd.Client(["localhost:1", text], token_file="t")

    def test_settings_are_read_from_the_environment(self):
        variables = {"REDLOCKD_SERVER": " http://a,https://b ", "REDLOCKD_TOKEN_FILE": "t", "REDLOCKD_CA_FILE": ""}
        addresses, credentials = config.from_environment(variables)
        self.assertEqual([address.host for address in addresses], ["a", "b"])
        self.assertEqual((credentials.token_file, credentials.ca_file), ("t", None))
        self.assertEqual(config.from_environment({})[0][0].url, "http://127.0.0.1:50051")

    def test_http_proxy_variable_is_ignored(self):
        with Mock(lock_service) as server, patch.dict(os.environ, {"http_proxy": "http://127.0.0.1:1"}):
            with redlockd.Client(server.url) as client, client.lock("a"):
                pass


class Credentials(ErrorTestCase):
    def test_unreadable_file_is_reported_without_its_contents(self):
        with tempfile.TemporaryDirectory() as folder, Mock(lock_service) as server:
            file = Path(folder) / "token"
            self.assertIn("No such file", self.error(server.url, redlockd.Invalid, token_file=str(file)))
            for content in (b"", b"secret\nsecret", b"secret\xff"):
                file.write_bytes(content)
                text = self.error(server.url, redlockd.Invalid, token_file=str(file))
                self.assertIn(str(file), text)
                self.assertNotIn("secret", text)
            self.assertEqual(server.calls, [])
            with self.assertRaises(redlockd.Invalid):
                redlockd.Client("https://a", cert_file="a")
            self.assertIn("ca.pem", self.error("https://127.0.0.1:1", redlockd.Invalid, ca_file="ca.pem"))

    def test_lead_outlasts_a_token_file_that_is_being_rewritten(self):
        def contend_and_empty_the_file(message):
            file.write_text("")
            return CONTENDED

        def token(credentials, token=config.Credentials.token):
            try:
                return token(credentials)
            except redlockd.Error as error:
                failures.append(error)
                if len(failures) == 4:  # Both proxies have been tried twice.
                    file.write_text("new")
                raise

        file, failures = Path(self.enterContext(tempfile.TemporaryDirectory())) / "token", []
        file.write_text("old")
        self.enterContext(patch.object(config.Credentials, "token", token))
        handler = override(acquire=[contend_and_empty_the_file, None])
        client = self.client(self.start(handler), self.start(handler), token_file=str(file))
        self.assertEqual(client.lead("a", lambda lease: "led"), "led")

    def test_tls_file_that_has_worked_causes_retries(self):
        file = Path(self.enterContext(tempfile.TemporaryDirectory())) / "ca.pem"
        file.touch()
        credentials = config.Credentials(ca_file=str(file))
        with patch.object(config, "_tls_context"):
            credentials.tls()
        self.assertRaisesRegex(redlockd.Unavailable, "ca.pem", credentials.tls)


if __name__ == "__main__":
    unittest.main()
