//! What a comparison with Redis does not show: the isolation, permissions and rows of function libraries.

use std::rc::Rc;

use kv_proto::pb::redis::v1::{Job, Rights};
use kv_proto::pb::v1::UserRange;
use kv_resp::Reply;

use crate::memory::{Memory, job};
use crate::round::{Context, JobBatch, evaluate};
use crate::rows::{Batch, Edit, Rows, Sort};

/// Returns a job that loads a library with one function of the same name.
fn load(name: &str, body: &str) -> Job {
    let source = format!("#!lua name={name}\nlocal n = 0 redis.register_function('{name}', function(keys) {body} end)");
    let mut job = job(&["FUNCTION LOAD REPLACE"]);
    job.commands[0].words.push(source.into());
    job
}

fn execute(memory: &Memory, job: Job) -> Reply {
    memory.execute(job, &Context::default()).reply
}

fn loaded(body: &str) -> Memory {
    let memory = Memory::default();
    assert_eq!(execute(&memory, load("f", body)), "f".into());
    memory
}

#[track_caller]
fn assert_error(reply: &Reply, part: &str) {
    assert!(matches!(reply, Reply::Error(text) if text.contains(part)), "{reply:?}");
}

#[test]
fn local_variables_of_a_library_do_not_outlive_a_call() {
    let memory = loaded("n = n + 1 return n");
    assert_eq!([memory.run("FCALL f 0"), memory.run("FCALL f 0")], [1, 1].map(Reply::Integer));
}

#[test]
fn a_limited_user_calls_with_its_own_permissions_and_cannot_change_code() {
    let body = "return redis.call('INCR', keys[1])";
    let memory = loaded(body);
    let own = vec![UserRange { start: "a".into(), end: "b".into() }];
    let rights = Some(Rights { read: own.clone(), write: own, ..Rights::default() });
    let limited = |job: Job| execute(&memory, Job { rights: rights.clone(), ..job });
    for refused in
        [load("f", ""), load("g", ""), job(&["FUNCTION DELETE f"]), job(&["FUNCTION FLUSH"]), job(&["FCALL f 1 b"])]
    {
        assert_error(&limited(refused), "NOPERM");
    }
    assert_eq!(limited(load("f", body)), "f".into());
    assert_eq!(limited(job(&["FCALL f 1 a"])), Reply::Integer(1));
}

#[test]
fn a_round_that_used_an_outdated_registry_does_not_commit() {
    for racing in [load("g", ""), job(&["FCALL f 0"]), job(&["FUNCTION FLUSH"])] {
        let memory = loaded("return 1");
        let rows: Rc<dyn Rows> = Rc::new(memory.clone());
        let round = evaluate(&[JobBatch { jobs: vec![racing], ..JobBatch::default() }], &rows, &Context::default());
        execute(&memory, load("f", "return 2"));
        assert!(!memory.commit(&round.unwrap().batch));
    }
}

#[test]
fn libraries_leave_no_rows_behind_and_are_flushed_apart_from_scripts() {
    let memory = loaded("return 1");
    let rows = || memory.count(&Sort::Script.prefix());
    execute(&memory, load("f", "return 2"));
    execute(&memory, job(&["SCRIPT FLUSH", "FLUSHDB"]));
    assert_eq!((memory.run("FCALL f 0"), rows()), (Reply::Integer(2), 2));
    execute(&memory, job(&["SCRIPT LOAD return", "FUNCTION FLUSH"]));
    assert_eq!(rows(), 1);
    assert_error(&memory.run("FCALL f 0"), "not found");
}

#[test]
fn a_damaged_registry_is_reported_and_can_be_flushed() {
    let memory = loaded("");
    let edits = vec![Edit::put(b"\xffs{functions}".to_vec().into(), vec![0xff_u8])];
    assert!(memory.commit(&Batch { edits, ..Batch::default() }));
    assert_error(&memory.run("FCALL f 0"), "damaged");
    assert_eq!((memory.run("FUNCTION FLUSH"), memory.count(b"")), (Reply::OK, 0));
}

#[test]
fn a_standby_calls_functions_and_an_old_cluster_loads_none() {
    let memory = loaded("return 1");
    let standby = Context { refusal: Some("READONLY".to_owned()), ..Context::default() };
    let old = Context { uses_old_formats: true, ..Context::default() };
    assert_error(&memory.execute(load("f", ""), &standby).reply, "READONLY");
    assert_error(&memory.execute(load("f", ""), &old).reply, "feature level");
    assert_eq!(memory.execute(job(&["FCALL f 0"]), &standby).reply, Reply::Integer(1));
}
