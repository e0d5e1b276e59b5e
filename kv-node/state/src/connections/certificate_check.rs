//! Notices the end of the certificate with which a connection was opened.
//!
//! The connection is closed instead of having its requests refused, because a client cannot replace the certificate of
//! an open connection, and treats a refusal as final.

use std::pin::Pin;
use std::task::Context;

use kv_net::tls::validity::Validity;
use kv_node_base::time::now_ms;

/// The state of one connection's certificate. Its end is final, even if the clock steps back.
pub(super) struct CertificateCheck {
    validity: Validity,
    /// `None` once the certificate has ended.
    ended: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl CertificateCheck {
    pub(super) fn new(validity: Validity) -> Self {
        Self { ended: Some(Box::pin(validity.clone().ended(now_ms))), validity }
    }

    #[inline(never)]
    pub(super) fn has_ended(&mut self) -> bool {
        if self.validity.lapse(now_ms).is_some() {
            self.ended = None;
        }
        self.ended.is_none()
    }

    /// Returns whether the certificate has ended, and otherwise wakes the task when it does.
    pub(super) fn poll_ended(&mut self, cx: &mut Context<'_>) -> bool {
        if self.ended.as_mut().is_some_and(|ended| ended.as_mut().poll(cx).is_ready()) {
            self.ended = None;
        }
        self.ended.is_none()
    }
}
