//! A client that is generated from the schema works with its default settings: every response fits the library's size
//! limit regardless of the stored data, and errors state the remedy. The Python examples of docs/reference/grpc.md run as
//! documented.

mod scans;

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_proto::errors::ServiceError;
use kv_proto::limits::{
    ANSWER_BYTES_MAX, BATCH_GET_BYTES_MAX, CLIENT_BYTES_MAX, KEY_BYTES_MAX, PAGE_ENTRIES_MAX, VALUE_BYTES_MAX,
};
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::{
    BatchGetRequest, GetRequest, KeyValue, PipelineCall, PipelineRequest, PutRequest, ScanRequest, ScanStreamRequest,
    pipeline_call, pipeline_reply,
};
use kv_tests::clients::python::Python;
use kv_tests::clients::raw::{self, header, refusal};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::source_tree::workspace;
use tonic::transport::Channel;

/// A client with the default limits of its library.
type Kv = KvServiceClient<Channel>;

/// The number of maximum-size entries: more than one response can hold.
const LARGEST: usize = CLIENT_BYTES_MAX / VALUE_BYTES_MAX + 2;

fn largest(number: usize) -> Bytes {
    let mut key = format!("{{t}}{number}").into_bytes();
    key.resize(KEY_BYTES_MAX, b'k');
    key.into()
}

fn scan() -> Result<ScanRequest> {
    Ok(ScanRequest { header: header(), page_size: i32::try_from(PAGE_ENTRIES_MAX)?, ..ScanRequest::default() })
}

fn keys(entries: &[KeyValue]) -> Vec<Bytes> {
    entries.iter().map(|entry| entry.key.clone()).collect()
}

async fn by_pages(kv: &mut Kv) -> Result<Vec<Bytes>> {
    let (mut found, mut cursor) = (Vec::new(), Bytes::new());
    loop {
        let page = kv.scan(ScanRequest { cursor, ..scan()? }).await.context("a page")?.into_inner();
        found.extend(keys(&page.entries));
        cursor = page.cursor;
        if cursor.is_empty() {
            return Ok(found);
        }
    }
}

async fn by_stream(kv: &mut Kv) -> Result<Vec<Bytes>> {
    let mut pages = kv.scan_stream(ScanStreamRequest { scan: Some(scan()?), limit: 0 }).await?.into_inner();
    let mut found = Vec::new();
    while let Some(response) = pages.message().await.context("a streamed page")? {
        found.extend(keys(&response.page.unwrap_or_default().entries));
    }
    Ok(found)
}

/// Requests all keys and one scan page in a single pipeline message.
async fn by_pipeline(kv: &mut Kv, wanted: &BTreeSet<Bytes>) -> Result<BTreeSet<Bytes>> {
    let get = |key: &Bytes| pipeline_call::Request::Get(GetRequest { header: header(), key: key.clone(), read: None });
    let requests = wanted.iter().map(get).chain([pipeline_call::Request::Scan(scan()?)]);
    let calls = (0..).zip(requests).map(|(id, request)| PipelineCall { id, request: Some(request) }).collect();
    let mut replies =
        kv.pipeline(tokio_stream::iter([PipelineRequest { calls, ..Default::default() }])).await?.into_inner();
    let mut found = BTreeSet::new();
    while let Some(message) = replies.message().await.context("a message of replies")? {
        for reply in message.replies {
            match reply.response {
                Some(pipeline_reply::Response::Get(get)) => found.extend(get.entry.map(|entry| entry.key)),
                Some(pipeline_reply::Response::Scan(page)) => ensure!(!page.entries.is_empty(), "an empty page"),
                other => bail!("{other:?}"),
            }
        }
    }
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_response_fits_the_default_limits_of_a_generated_client() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let mut kv = KvServiceClient::new(raw::channel(&cluster.node(1).address()).await?);
    let mut wanted: BTreeSet<Bytes> = (0..LARGEST).map(largest).collect();
    for key in &wanted {
        let value = vec![b'v'; VALUE_BYTES_MAX].into();
        kv.put(PutRequest { header: header(), key: key.clone(), value, ..Default::default() }).await?;
    }
    let batch = |keys: Vec<Bytes>| BatchGetRequest { header: header(), keys, read: None };
    let few = kv.batch_get(batch(wanted.iter().take(3).cloned().collect())).await?.into_inner();
    ensure!(few.entries.len() == 3, "{} entries", few.entries.len());
    let error = refusal(kv.batch_get(batch(wanted.iter().cloned().collect())).await)?;
    let ServiceError::Invalid { violations } = &error else { bail!("{error:?}") };
    ensure!(violations.iter().all(|found| found.field == "keys" && found.description.contains("ask for fewer")));

    // Keys count towards the response limit just as values do.
    let client = cluster.client().await?;
    let long: Vec<Bytes> = (1000..1000 + ANSWER_BYTES_MAX / KEY_BYTES_MAX + 100).map(largest).collect();
    long.iter().fold(client.batch(), |batch, key| batch.put(key.clone(), "v")).await?;
    wanted.extend(long.iter().cloned());
    const { assert!(BATCH_GET_BYTES_MAX < ANSWER_BYTES_MAX) };
    let error = refusal(kv.batch_get(batch(long)).await)?;
    ensure!(matches!(error, ServiceError::Invalid { .. }), "{error:?}");

    for found in [by_pages(&mut kv).await?, by_stream(&mut kv).await?] {
        ensure!(
            found.len() == wanted.len() && found.into_iter().collect::<BTreeSet<_>>() == wanted,
            "a key is missing"
        );
    }
    ensure!(by_pipeline(&mut kv, &wanted).await? == wanted, "a key is missing");
    // kv-client splits a large batch automatically.
    let all = client.batch_get(wanted.iter().cloned()).await?;
    ensure!(all.len() == wanted.len() && all.iter().all(Option::is_some), "a key is missing");
    cluster.finish().await
}

/// The Python programs in docs/reference/grpc.md, in order.
fn programs() -> Result<Vec<String>> {
    let page = std::fs::read_to_string(workspace().join("docs/reference/grpc.md"))?;
    let blocks = page.split("```python\n").skip(1);
    Ok(blocks.filter_map(|program| Some(program.split("```").next()?.to_owned())).collect())
}

/// The reflection client of the official library, which uses v1alpha.
const REFLECTION: &str = "
import grpc, sys
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
print(*ProtoReflectionDescriptorDatabase(grpc.insecure_channel(sys.argv[1])).get_services())
";

/// Completes the page's example of one channel with several addresses, using this cluster's addresses.
fn with_addresses(program: &str, addresses: &[String]) -> String {
    let read_key = "
from kv.v1 import kv_pb2 as kv, kv_pb2_grpc
found = kv_pb2_grpc.KvServiceStub(channel).Get(kv.GetRequest(key=b'user:1'), timeout=60)
print(found.entry.value.decode())
";
    let program = program.replace("10.0.0.1:7001,10.0.0.2:7001", &addresses.join(","));
    format!("import grpc\n{program}{read_key}")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_python_examples_in_the_docs_print_their_documented_output() -> Result<()> {
    let Some(python) = Python::with_grpc().await? else { return Ok(()) };
    let programs = programs()?;
    let [example, list, together] = programs.as_slice() else {
        bail!("{} programs in docs/reference/grpc.md", programs.len())
    };
    let mut cluster = Cluster::of_three().await?;
    cluster.voters(3).await?;
    // Node 1 is the first endpoint that the example tries.
    cluster.node_mut(1).kill().await?;
    if !kv_tier::is_long() {
        // A scan waits until every shard has a leader again, which may take longer here than the example waits.
        cluster.client().await?.scan().stream().try_collect::<Vec<_>>().await?;
    }
    let endpoints: Vec<String> = cluster.nodes().map(NodeProcess::address).collect();
    let printed = python.run(example, &endpoints).await?;
    ensure!(printed == "renamed\nuser:1 Ada Lovelace\n", "{printed}");
    let printed = python.run(&format!("{example}{together}"), &endpoints).await?;
    ensure!(printed.ends_with("\nbooked\nqueued\nit was of user:1\n"), "{printed}");
    let running = endpoints.get(1..).context("two running nodes")?;
    let printed = python.run(&with_addresses(list, running), &[]).await?;
    ensure!(printed == "Ada Lovelace\n", "{printed}");
    let services = python.run(REFLECTION, running).await?;
    ensure!(services.contains("kv.v1.KvService") && services.contains("kv.admin.v1.AdminService"), "{services}");
    cluster.restart(1).await?;
    cluster.finish().await
}
