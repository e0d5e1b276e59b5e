"""Client authentication with an API key, a token, or a password that is exchanged for tokens.

Invariant: credentials never appear in an error message or a repr.
"""

import os
import re
import time
from typing import NamedTuple

from .._arguments import invalid, text, typed
from .._failure import Failure
from .._generated import messages as pb
from .token_source import TokenProvider, TokenSource
from .wire import Metadata, Wire

LEFT = 300.0
"""What is left of a token when the next one is asked for."""
FRESH = 1.0
"""What was said more lately is not made better by another login."""
LOGIN_SECONDS = 5.0
"""A password takes a node tens of milliseconds, and others may wait there."""


class _Token(NamedTuple):
    metadata: Metadata
    given: float
    expires: float

    def is_of_use(self) -> bool:
        # This machine's clock may be wrong, so a new one is taken as it is.
        return time.monotonic() - self.given < LEFT or time.time() + LEFT < self.expires


def _bearer(token: str) -> Metadata:
    return (("authorization", f"Bearer {token}"),)


class Credentials:
    """Shared by all connections of a client."""

    def __init__(
        self,
        token: str | None,
        user: str | None,
        password: str | None,
        token_file: str | os.PathLike[str] | None = None,
        token_provider: TokenProvider | None = None,
    ) -> None:
        if (user is None) != (password is None):
            raise invalid("user", "must be set together with a password")
        if token is not None and user is not None:
            raise invalid("token", "cannot be combined with a user and a password")
        if token is not None and not re.fullmatch("[!-~]+", typed(token, str, "token").strip()):
            raise invalid("token", "is empty, or contains spaces or invalid characters")
        kinds = {"token": token, "user": user, "token_file": token_file, "token_provider": token_provider}
        given = [name for name, value in kinds.items() if value is not None]
        if len(given) > 1:
            raise invalid(given[1], f"cannot be combined with {given[0]}")
        self.is_set = bool(given)
        self.source: TokenSource | None = None
        if token_file is not None:
            self.source = TokenSource.of_file(token_file)
        elif token_provider is not None:
            self.source = TokenSource.of_provider(token_provider)
        self._fixed = () if token is None else _bearer(token.strip())
        self._login: bytes | None = None
        self._token: _Token | None = None
        if user is not None and password is not None:
            login = pb.LoginRequest(user=text(user, "user"), password=text(password, "password"))
            self._login = login.SerializeToString()

    def authorize(self, wire: Wire, loaded: str) -> Metadata | Failure:
        """What to send with a call. It may log in, so it is for the threads of the wire.

        `loaded` is the token that the connection has from `source`, if there is one.
        """
        if self.source is not None:
            return _bearer(loaded)
        if self._login is None:
            return self._fixed
        token = self._token
        if token is None or not token.is_of_use():
            answer = wire.unary("/kv.access.v1.AccessService/Login", self._login, (), time.monotonic() + LOGIN_SECONDS)
            if isinstance(answer, Failure):
                return answer
            given = pb.LoginResponse.FromString(answer)
            token = self._token = _Token(_bearer(given.token), time.monotonic(), given.expires_ms / 1000)
        return token.metadata

    def renew(self, said: float) -> bool:
        """Whether a new login may help once a node refuses what was said at that moment."""
        if self._login is None or time.monotonic() - said < FRESH:
            return False
        if (token := self._token) is not None and token.given <= said:
            self._token = None
        return True
