"""Starts a real identity provider on loopback, and prints its key set and some of its tokens as JSON.

    record_tokens.py keycloak KC_SH
    record_tokens.py kubernetes KUBE_APISERVER ETCD

keycloak.json and kubernetes.json in this directory are such outputs. The providers' keys exist only while this runs.
"""

import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

START_TIMEOUT_SECONDS = 600
REQUEST_TIMEOUT_SECONDS = 120
TOKEN_SECONDS = 3600
SECRET = "only-for-this-test"

Json = dict[str, Any]


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@contextmanager
def running(command: list[str], log: Path, variables: dict[str, str] | None = None) -> Iterator[Callable[[], None]]:
    """Runs a server, and yields a function that raises once the server has ended."""
    with log.open("wb") as output:
        environment = os.environ | (variables or {})
        # In a process group of its own, because Keycloak's script starts Java as a child.
        server = subprocess.Popen(command, stdout=output, stderr=output, env=environment, start_new_session=True)

    def check() -> None:
        if server.poll() is not None:
            raise RuntimeError(f"{command[0]} ended:\n{log.read_text()}")

    try:
        yield check
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()


def call(url: str, token: str = "", body: Json | bytes | None = None, ca: Path | None = None) -> Json:
    """GET without a body; otherwise POST, as JSON or as an encoded form."""
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    if isinstance(body, dict):
        headers["Content-Type"] = "application/json"
        body = json.dumps(body).encode()
    tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=ca))
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)
    with opener.open(urllib.request.Request(url, body, headers), timeout=REQUEST_TIMEOUT_SECONDS) as response:
        return dict(json.loads(response.read() or "{}"))


def when_ready(check: Callable[[], None], request: Callable[[], Json]) -> Json:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while True:
        check()
        try:
            return request()
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


def mapper(kind: str, config: dict[str, str]) -> Json:
    config = config | {"access.token.claim": "true"}
    return {"name": kind, "protocol": "openid-connect", "protocolMapper": kind, "config": config}


def keycloak_client(name: str, algorithm: str, mappers: list[Json]) -> Json:
    return {
        "clientId": name,
        "secret": SECRET,
        "serviceAccountsEnabled": True,
        "directAccessGrantsEnabled": True,
        "attributes": {"access.token.signed.response.alg": algorithm},
        "protocolMappers": mappers,
    }


def keycloak_realm(algorithms: list[str]) -> Json:
    mappers = [
        mapper("oidc-audience-mapper", {"included.custom.audience": "kv"}),
        mapper("oidc-group-membership-mapper", {"claim.name": "groups", "full.path": "true"}),
    ]
    clients = [keycloak_client(algorithm, algorithm, mappers) for algorithm in algorithms]
    ann = {
        "username": "ann",
        "enabled": True,
        "email": "ann@example.com",
        "firstName": "Ann",
        "lastName": "Example",
        "credentials": [{"type": "password", "value": SECRET}],
        "realmRoles": ["default-roles-shop", "app"],
        "clientRoles": {"kv.example": ["reader"]},
        "groups": ["/staff"],
    }
    service = {"username": "web", "enabled": True, "serviceAccountClientId": "RS256", "realmRoles": ["app"]}
    return {
        "realm": "shop",
        "enabled": True,
        "accessTokenLifespan": TOKEN_SECONDS,
        "ssoSessionIdleTimeout": TOKEN_SECONDS,
        "roles": {"realm": [{"name": "app"}], "client": {"kv.example": [{"name": "reader"}]}},
        "groups": [{"name": "staff"}],
        "clients": [*clients, keycloak_client("no-audience", "RS256", []), {"clientId": "kv.example"}],
        "users": [ann, service],
    }


def keycloak(directory: Path, program: str) -> Json:
    port = free_port()
    base = f"http://127.0.0.1:{port}"
    command = [program, "start-dev", "--http-host=127.0.0.1", f"--http-port={port}", "--db=dev-mem", "--cache=local"]
    variables = {
        "KC_BOOTSTRAP_ADMIN_USERNAME": "admin",
        "KC_BOOTSTRAP_ADMIN_PASSWORD": SECRET,
        "JAVA_OPTS_APPEND": "-XX:TieredStopAtLevel=1",
    }

    def grant(realm: str, client: str, user: str = "") -> Json:
        form = {"client_id": client, "client_secret": SECRET, "grant_type": "client_credentials"}
        if user:
            form |= {"grant_type": "password", "username": user, "password": SECRET}
        return call(f"{base}/realms/{realm}/protocol/openid-connect/token", body=urllib.parse.urlencode(form).encode())

    with running(command, directory / "keycloak.log", variables) as check:
        admin = when_ready(check, lambda: grant("master", "admin-cli", "admin"))["access_token"]
        version = call(f"{base}/admin/serverinfo", admin)["systemInfo"]["version"]
        algorithms = ["RS256", "RS512", "PS256", "ES256", "ES384", "ES512", "EdDSA"]
        call(f"{base}/admin/realms", admin, keycloak_realm(algorithms))
        # Keycloak generates a key for an algorithm when it first signs with it.
        tokens = {algorithm: grant("shop", algorithm, "ann")["access_token"] for algorithm in algorithms}
        tokens["service"] = grant("shop", "RS256")["access_token"]
        tokens["no-audience"] = grant("shop", "no-audience", "ann")["access_token"]
        discovery = call(f"{base}/realms/shop/.well-known/openid-configuration")
        jwks = call(discovery["jwks_uri"])
    return {"version": version, "issuer": discovery["issuer"], "jwks": jwks, "tokens": tokens}


@contextmanager
def etcd_server(directory: Path, program: str) -> Iterator[str]:
    """Runs one member of etcd, and yields its URL."""
    url = f"http://127.0.0.1:{free_port()}"
    command = [
        program,
        f"--data-dir={directory / 'etcd'}",
        f"--listen-client-urls={url}",
        f"--advertise-client-urls={url}",
        f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
    ]
    with running(command, directory / "etcd.log"):
        yield url


@contextmanager
def api_server(directory: Path, program: str, etcd_urls: str, *flags: str, port: int = 0) -> Iterator[tuple[int, Path]]:
    """Runs a Kubernetes API server whose administrator has the token SECRET. Yields its port and its CA."""
    key, users, ca = directory / "signing.key", directory / "users.csv", directory / "apiserver.crt"
    if not key.exists():
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    users.write_text(f"{SECRET},admin,1,system:masters\n")
    port = port or free_port()
    command = [
        program,
        f"--etcd-servers={etcd_urls}",
        "--bind-address=127.0.0.1",
        "--advertise-address=127.0.0.1",
        "--endpoint-reconciler-type=none",
        f"--secure-port={port}",
        f"--cert-dir={directory}",
        f"--token-auth-file={users}",
        "--authorization-mode=RBAC",
        "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
        f"--service-account-key-file={key}",
        f"--service-account-signing-key-file={key}",
        "--service-cluster-ip-range=10.96.0.0/24",
        *flags,
    ]
    with running(command, directory / "apiserver.log") as check:
        when_ready(check, lambda: call(f"https://127.0.0.1:{port}/api/v1/namespaces/default", SECRET, ca=ca))
        yield port, ca


def kubernetes(directory: Path, program: str, etcd: str) -> Json:
    def api(path: str, body: Json | None = None) -> Json:
        return call(f"https://127.0.0.1:{port}{path}", SECRET, body, ca)

    def token(spec: Json) -> str:
        request = {"spec": spec | {"expirationSeconds": TOKEN_SECONDS}}
        return str(api("/api/v1/namespaces/shop/serviceaccounts/web/token", request)["status"]["token"])

    with etcd_server(directory, etcd) as url, api_server(directory, program, url) as (port, ca):
        api("/api/v1/namespaces", {"metadata": {"name": "shop"}})
        api("/api/v1/namespaces/shop/serviceaccounts", {"metadata": {"name": "web"}})
        pod = {"serviceAccountName": "web", "containers": [{"name": "web", "image": "web"}]}
        api("/api/v1/namespaces/shop/pods", {"metadata": {"name": "web-0"}, "spec": pod})
        # The kubelet makes this request for a projected volume.
        bound = {"audiences": ["kv"], "boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "web-0"}}
        return {
            "version": api("/version")["gitVersion"],
            "issuer": api("/.well-known/openid-configuration")["issuer"],
            "jwks": api("/openid/v1/jwks"),
            "tokens": {"service": token(bound), "no-audience": token({})},
        }


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        match sys.argv[1:]:
            case ["keycloak", program]:
                recorded = keycloak(Path(directory), program)
            case ["kubernetes", program, etcd]:
                recorded = kubernetes(Path(directory), program, etcd)
            case _:
                sys.exit(__doc__)
    print(json.dumps(recorded, indent=1))


if __name__ == "__main__":
    main()
