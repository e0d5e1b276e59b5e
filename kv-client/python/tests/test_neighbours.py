"""Our messages share a process with those of others."""

from pathlib import Path

import pytest

from fakes import SOURCE, python

OURS = "import kv_client"
THEIRS = "from kv.v1 import kv_pb2; from google.rpc import error_details_pb2, status_pb2"


@pytest.mark.parametrize("imports", [f"{OURS}; {THEIRS}", f"{THEIRS}; {OURS}"])
def test_a_users_own_stubs_of_another_schema_and_those_of_google_do_not_collide(imports: str, tmp_path: Path) -> None:
    own = tmp_path / "kv/v1/kv.proto"
    own.parent.mkdir(parents=True)
    own.write_text((SOURCE.parents[2] / "kv-proto/proto/kv/v1/kv.proto").read_text() + "message Later {}")
    python("-m", "grpc_tools.protoc", f"-I{tmp_path}", f"--python_out={tmp_path}", own)
    python("-c", f"import sys; sys.path.append(sys.argv[1]); {imports}; kv_pb2.Later(); kv_pb2.GetRequest()", tmp_path)
