//! Applies the rule for slow clients (`stall`) to a request body that is read with `await`.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use crate::account::Charge;
use crate::stall::StallTimer;

impl StallTimer {
    /// Waits for the `next` piece from the client that holds `charge`. Returns `None` if the client must be dropped.
    pub async fn unless_stalled<T>(&mut self, charge: &Charge, next: impl Future<Output = T>) -> Option<T> {
        let mut next = pin!(next);
        poll_fn(|context| match next.as_mut().poll(context) {
            Poll::Pending if self.poll_stalled(charge.account(), context) => Poll::Ready(None),
            polled @ (Poll::Pending | Poll::Ready(_)) => polled.map(Some),
        })
        .await
    }
}
