//! The context for rendering one console page: the user, the URL's query parameters and the cluster summary.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::{GetCallerRequest, GetCallerResponse, Grant, Verb};

use crate::call::Call;
use crate::problem::Problem;
use crate::responses::{self, SMALL_BYTES};
use crate::summary::{Cache, Summary};
use crate::url;

/// The size of a row of a table, for estimating the work of rendering it.
pub(super) const ROW_BYTES: usize = 128;

#[derive(Clone)]
pub(super) struct PageContext {
    pub(super) call: Call,
    query: BTreeMap<String, Vec<u8>>,
    caller: Result<GetCallerResponse, Problem>,
    summary: Option<Result<Arc<Summary>, Problem>>,
}

impl PageContext {
    pub(super) async fn without_summary(call: Call) -> Self {
        let query = url::query(&call.head.uri).into_iter().collect();
        let caller = call.ask(GetCallerRequest {}).await;
        Self { call, query, caller, summary: None }
    }

    pub(super) async fn new(call: Call, summaries: &Cache) -> Self {
        let mut context = Self::without_summary(call).await;
        // Without this check, every page view by a user who lacks the permission would add a denial to the audit log.
        if context.may(Verb::Observe)
            && let Ok(caller) = &context.caller
        {
            let began = tokio::time::Instant::now();
            context.summary = Some(summaries.get(&context.call, caller).await);
            context.call.deadline += began.elapsed();
        }
        context
    }

    /// Renders `bytes` of data. Much data is rendered in the node's work queue, where it delays no other request.
    pub(super) async fn render<T: Send + 'static>(
        &self,
        bytes: usize,
        render: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        if bytes <= SMALL_BYTES {
            return Ok(render(self));
        }
        let owner = self.call.shared.node.owner(&self.call.head.extensions, Some(self.keyspace()));
        let context = self.clone();
        responses::encode_by_deadline(&self.call, owner.tenant, bytes, move || render(&context)).await
    }

    /// Like [`Self::render`], for keys and values. They are charged to the memory account while they wait.
    pub(super) async fn render_entries<T: Send + 'static>(
        &self,
        bytes: usize,
        render: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        responses::collect(&self.call, bytes, bytes)?;
        self.render(bytes, render).await
    }

    /// Like [`Self::render`], for a page that goes through all nodes and shards of the summary.
    pub(super) async fn render_cluster<T: Send + 'static>(
        &self,
        render: impl FnOnce(&Self) -> Result<T, Problem> + Send + 'static,
    ) -> Result<T, Problem> {
        let facts = &self.summary()?.facts;
        self.render((facts.nodes.len() + facts.shards.len()) * ROW_BYTES, render).await?
    }

    pub(super) fn caller(&self) -> Result<&GetCallerResponse, Problem> {
        self.caller.as_ref().map_err(Clone::clone)
    }

    pub(super) fn summary(&self) -> Result<&Summary, Problem> {
        self.summary.as_ref().ok_or_else(|| self.denial(Verb::Observe))?.as_deref().map_err(Clone::clone)
    }

    /// Returns the error for a page that needs a permission which the user lacks.
    pub(super) fn denial(&self, verb: Verb) -> Problem {
        let permission = verb.as_str_name().trim_start_matches("VERB_").to_lowercase();
        let what = format!("view this page: the {permission} permission is required");
        match self.caller() {
            Ok(caller) => ServiceError::PermissionDenied { who: format!("user {:?}", caller.name), what }.into(),
            Err(problem) => problem,
        }
    }

    /// Fails unless the user has a cluster-wide grant for `verb`. A page checks this before it calls the node, which
    /// would record a denial in the audit log.
    pub(super) fn require(&self, verb: Verb) -> Result<(), Problem> {
        if self.may(verb) { Ok(()) } else { Err(self.denial(verb)) }
    }

    /// Returns the user's grants that allow `verb` in the selected keyspace.
    pub(super) fn grants_here(&self, verb: Verb) -> impl Iterator<Item = &Grant> {
        self.grants_in(verb, self.keyspace())
    }

    /// Returns the user's grants that allow `verb` in the keyspace with this name.
    pub(super) fn grants_in<'a>(&'a self, verb: Verb, name: &str) -> impl Iterator<Item = &'a Grant> + use<'a> {
        let mut granted = self.caller.iter().flat_map(|caller| &caller.keyspaces);
        self.grants(verb, granted.find(|keyspace| keyspace.name == name).map_or(0, |keyspace| keyspace.keyspace_id))
    }

    /// Returns the user's grants that allow `verb` in a keyspace. They only decide which buttons and links are shown.
    pub(super) fn grants(&self, verb: Verb, keyspace: u32) -> impl Iterator<Item = &Grant> {
        let all = self.caller.iter().flat_map(|caller| &caller.grants);
        all.filter(move |grant| grant.verbs.contains(&verb.into()) && [0, keyspace].contains(&grant.keyspace_id))
    }

    /// Returns whether the user has a cluster-wide grant for `verb`.
    pub(super) fn may(&self, verb: Verb) -> bool {
        self.grants(verb, 0).any(|grant| grant.prefix.is_empty())
    }

    pub(super) fn has_query(&self) -> bool {
        !self.query.is_empty()
    }

    /// Sets a query parameter, as if the URL had it.
    pub(super) fn set(&mut self, name: &str, value: &[u8]) {
        self.query.insert(name.to_owned(), value.to_vec());
    }

    pub(super) fn bytes(&self, name: &str) -> Option<&[u8]> {
        self.query.get(name).map(Vec::as_slice)
    }

    /// Returns a query parameter, or an empty string if it is missing.
    pub(super) fn text(&self, name: &str) -> &str {
        self.bytes(name).and_then(|bytes| std::str::from_utf8(bytes).ok()).unwrap_or_default()
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.text(name).parse().ok()
    }

    /// Returns the names of the data keyspaces that the user may see.
    pub(super) fn keyspaces(&self) -> impl Iterator<Item = &str> {
        let all = self.summary().into_iter().flat_map(|summary| &summary.facts.keyspaces);
        let granted = self.caller.iter().filter(|_| self.summary().is_err()).flat_map(|caller| &caller.keyspaces);
        all.filter(|keyspace| keyspace.keyspace_id != kv_proto::ids::SYSTEM_KEYSPACE.0)
            .map(|keyspace| keyspace.name.as_str())
            .chain(granted.map(|keyspace| keyspace.name.as_str()))
    }

    /// Returns whether the user may read keyspaces that [`Self::keyspaces`] does not name.
    pub(super) fn has_unlisted_keyspaces(&self) -> bool {
        self.summary().is_err() && self.grants(Verb::Read, 0).next().is_some()
    }

    /// Returns the selected keyspace, falling back to the first visible one and then to `default`.
    pub(super) fn keyspace(&self) -> &str {
        Some(self.text("keyspace"))
            .filter(|name| !name.is_empty())
            .or_else(|| self.keyspaces().next())
            .unwrap_or("default")
    }

    /// A relative link to a path of this node, which is given without its leading slash.
    pub(super) fn link(&self, path: &str) -> String {
        url::root(&self.call.head.uri) + path
    }

    /// A link to this page with some of its query changed.
    pub(super) fn with(&self, changes: &[(&str, &str)]) -> String {
        let mut query = self.query.clone();
        query.extend(changes.iter().map(|&(name, value)| (name.to_owned(), value.into())));
        let pairs: Vec<_> =
            query.iter().map(|(name, value)| format!("{}={}", url::encode(name), url::encode(value))).collect();
        format!("?{}", pairs.join("&"))
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use bytes::Bytes;
    use futures::stream::BoxStream;
    use kv_memory::{Account, Class};
    use tonic::{Request, Status};

    use super::*;
    use crate::call::{EncodingJob, Node, Shared};

    /// Encodes on another thread, and serves no call.
    struct EncodingNode;

    #[tonic::async_trait]
    impl Node for EncodingNode {
        async fn call(&self, path: &'static str, _: Request<Bytes>) -> Result<Bytes, Status> {
            Err(Status::unimplemented(path))
        }

        async fn stream(
            &self,
            path: &'static str,
            _: Request<Bytes>,
        ) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
            Err(Status::unimplemented(path))
        }

        async fn encode(&self, _: u32, _: usize, job: EncodingJob) {
            thread::scope(|scope| scope.spawn(job).join().unwrap());
        }

        fn answers_to(&self, _: &str) -> bool {
            true
        }
    }

    #[tokio::test]
    async fn only_large_entries_are_charged_and_rendered_in_the_work_queue() {
        let shared = Arc::new(Shared::new(Arc::new(EncodingNode), Account::new(1 << 20)));
        let context =
            PageContext::without_summary(Call::new(shared, axum::http::Request::new(()).into_parts().0)).await;
        let async_thread = thread::current().id();
        let render = move |context: &PageContext| {
            (thread::current().id() == async_thread, context.call.shared.memory.used(Class::HttpResponses))
        };
        assert_eq!(context.render_entries(SMALL_BYTES, render).await.unwrap(), (true, 0));
        assert_eq!(context.render_entries(2 * SMALL_BYTES, render).await.unwrap(), (false, 2 * SMALL_BYTES));
    }
}
