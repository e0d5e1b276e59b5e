//! A panic in one call of a stream.

use super::*;

/// Proposes every call and answers it with its own key. Beginning call 1 panics after the proposal.
#[derive(Default)]
struct PanicsAfterProposing {
    answers: RefCell<Vec<(usize, ProposeResult)>>,
}

impl Serve for PanicsAfterProposing {
    type Resources = ();
    type Proposed = String;
    type RequestFuture = std::future::Pending<Served<()>>;

    fn begin(&self, request: Box<Request>, number: usize) -> StartResult<Self> {
        let Request::Get(get) = *request else { panic!("only gets are sent") };
        let key = String::from_utf8(get.key.to_vec()).unwrap();
        self.answers.borrow_mut().push((number, Err(ProposeError::Fatal(key.clone()))));
        assert_ne!(key, "1", "expected");
        ControlFlow::Continue(PendingCall::Proposed(key))
    }

    fn poll_answers(&mut self, _: &mut Context<'_>) -> Poll<Vec<(usize, ProposeResult)>> {
        let answers = self.answers.take();
        if answers.is_empty() { Poll::Pending } else { Poll::Ready(answers) }
    }

    fn answered(&self, key: String, answer: ProposeResult) -> ControlFlow<Served<()>, Self::RequestFuture> {
        assert!(matches!(answer, Err(ProposeError::Fatal(answered)) if answered == key));
        ControlFlow::Break(Ok((Response::Get(GetResponse::default()), ())))
    }
}

#[tokio::test]
async fn the_answer_to_a_call_that_panicked_reaches_no_other_call() {
    let (outbound, mut messages) = mpsc::channel(8);
    let inbound = futures::stream::iter([message([1, 2, 3].map(get))]);
    run(inbound, outbound, PanicsAfterProposing::default(), LIMITS, &metrics(), CancellationToken::new()).await;
    let mut succeeded = Vec::new();
    while let Some((message, _)) = messages.recv().await {
        let replies = message.unwrap().replies.into_iter();
        succeeded.extend(replies.map(|reply| (reply.id, matches!(reply.response, Some(Response::Get(_))))));
    }
    assert_eq!(succeeded, [(1, false), (2, true), (3, true)]);
}
