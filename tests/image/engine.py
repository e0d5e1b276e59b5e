"""A stand-in for `docker load`, `docker run` and `docker exec`, made of namespaces and a chroot. Needs root.

A container has the image's files, user, variables, working directory and volumes, its own processes and network, and a
read-only root. Published ports are on the loopback device of the caller's network namespace.

Not here: cgroups, so `--memory` becomes a memory budget of half that size.
"""

import argparse
import json
import os
import shlex
import signal
import socket
import subprocess
import tempfile
import threading
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from control_plane import REMOTE_ADDRESS, private_network
from nodes import Json, run, until
from tiers import HANG_SECONDS

VOLUME = "/var/lib/kv"
# Arguments: the root, the volume, and the command.
ENTER = f"""
root=$1 volume=$2; shift 2
mount --bind "$root" "$root" && mount -o remount,bind,ro "$root"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
mount --bind "$volume" "$root{VOLUME}"
exec "$@"
"""


@dataclass
class Image:
    """An image whose layers are unpacked."""

    root: Path
    tags: list[str]
    config: Json


def load(archive: Path, directory: Path) -> Image:
    """Unpacks a file in the format of `docker save`."""
    (manifest,) = json.loads(run("tar", "-xOf", archive, "manifest.json"))
    root = directory / "root"
    root.mkdir()
    for layer in manifest["Layers"]:
        run("bash", "-o", "pipefail", "-c", 'tar -xOf "$0" "$1" | tar -x --numeric-owner -C "$2"', archive, layer, root)
    return Image(root, manifest["RepoTags"], json.loads(run("tar", "-xOf", archive, manifest["Config"]))["config"])


def parse_run(command: str) -> argparse.Namespace:
    """Parses a `docker run` command. An option that this module does not know is an error."""
    program, verb, *words = shlex.split(command.replace("\\\n", " "), comments=True)
    assert (program, verb) == ("docker", "run"), command
    parser = argparse.ArgumentParser(allow_abbrev=False)
    for switch in ("--rm", "--detach"):
        parser.add_argument(switch, action="store_true")
    for option in ("--name", "--memory", "--user", "--volume"):
        parser.add_argument(option)
    parser.add_argument("-p", "--publish", action="append", default=[])
    parser.add_argument("--env", action="append", default=[])
    parser.add_argument("image", choices=["kv"])
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    return parser.parse_args(words)


def copy_stream(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)


def forward(client: socket.socket, port: int) -> None:
    # As with Docker, the node sees a caller that is not on loopback.
    with suppress(OSError), client, socket.create_connection((REMOTE_ADDRESS, port)) as server:
        replies = threading.Thread(target=copy_stream, args=(server, client), daemon=True)
        replies.start()
        copy_stream(client, server)
        replies.join()


def publish(listener: socket.socket, port: int) -> None:
    with suppress(OSError):
        while True:
            threading.Thread(target=forward, args=(listener.accept()[0], port), daemon=True).start()


class Container(ExitStack):
    """The container of a `docker run` command. Named volumes are directories in `volumes`."""

    def __init__(self, image: Image, volumes: Path, command: str) -> None:
        """Starts the container."""
        super().__init__()
        options = parse_run(command)
        self.image = image
        self.user = options.user or image.config["User"]
        self.env = dict(variable.split("=", 1) for variable in image.config["Env"] + options.env)
        mebibytes = int(options.memory.removesuffix("g")) * 1024 if options.memory else 1024
        self.env["KV_MEMORY_BUDGET"] = f"{mebibytes // 2}MiB"
        name = options.volume.removesuffix(f":{VOLUME}") if options.volume else f"{tempfile.mkdtemp(dir=volumes)}/new"
        self.volume = volumes / name
        if not self.volume.exists():
            run("cp", "--archive", f"{image.root}{VOLUME}", self.volume)
        self.log = self.enter_context(tempfile.TemporaryFile("a+"))  # noqa: SIM115
        listeners = {}
        for host, outer, inner in (mapping.split(":") for mapping in options.publish):
            listeners[int(inner)] = self.enter_context(socket.create_server((host, int(outer))))
            self.callback(listeners[int(inner)].shutdown, socket.SHUT_RDWR)
        unshare = ["unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", ENTER, "sh", str(image.root)]
        node = self.in_root(*image.config["Entrypoint"], *options.arguments)
        # A thread stays in the network namespace in which it starts.
        with private_network():
            self.process = subprocess.Popen([*unshare, self.volume, *node], stdout=self.log, stderr=self.log)
            for port, listener in listeners.items():
                threading.Thread(target=publish, args=(listener, port), daemon=True).start()
        self.callback(self.stop, signal.SIGKILL)

    def in_root(self, *command: str) -> list[str]:
        variables = [f"{name}={value}" for name, value in self.env.items()]
        chroot = ["chroot", f"--userspec={self.user}", "--groups=", str(self.image.root)]
        return [*chroot, "/usr/bin/env", "-i", f"--chdir={self.image.config['WorkingDir']}", *variables, *command]

    def first_process(self) -> int:
        """The id of the container's process 1 on this machine."""
        children = subprocess.run(["pgrep", "-P", str(self.process.pid)], capture_output=True, check=False).stdout
        assert children, f"the container does not run:\n{self.output()}"
        return int(children)

    def output(self) -> str:
        self.log.seek(0)
        return self.log.read()

    def execute(self, *command: str) -> str:
        return run("nsenter", f"--target={self.first_process()}", "--mount", "--pid", "--net", *self.in_root(*command))

    def check_health(self) -> None:
        kind, script = self.image.config["Healthcheck"]["Test"]
        assert kind == "CMD-SHELL"
        self.execute("/bin/sh", "-c", script)

    def await_health(self) -> None:
        try:
            until(self.check_health)
        except AssertionError as error:
            error.add_note(self.output())
            raise

    def wait(self) -> int:
        return self.process.wait(HANG_SECONDS)

    def stop(self, how: signal.Signals = signal.SIGTERM) -> int:
        """Signals the container unless it has ended. Returns its exit code."""
        with suppress(AssertionError, ProcessLookupError):
            if self.process.poll() is None:
                os.kill(self.first_process(), how)
        return self.wait()
