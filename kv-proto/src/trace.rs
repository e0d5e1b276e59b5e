//! Parses the W3C `traceparent` header, whose trace id also serves as the request id.

use crate::pb::v1::TraceContext;

impl TraceContext {
    /// Starts a new trace. `id` should be random.
    #[must_use]
    pub fn new(id: u128, sampled: bool) -> Self {
        Self { trace_high: (id >> 64) as u64, trace_low: id as u64, span_id: 0, sampled }
    }

    /// Parses `00-TRACE-SPAN-FLAGS`. Returns `None` for headers that the standard requires receivers to ignore.
    #[must_use]
    pub fn from_traceparent(text: &str) -> Option<Self> {
        let mut parts = text.trim().split('-');
        let mut next = |digits| {
            let part = parts.next().filter(|part| part.len() == digits && !part.starts_with('+'))?;
            u128::from_str_radix(part, 16).ok()
        };
        let version = next(2)?;
        let id = next(32)?;
        let span = next(16)?;
        let flags = next(2)?;
        let is_valid = version != 0xff && id != 0 && span != 0 && (version > 0 || parts.next().is_none());
        is_valid.then(|| Self { span_id: span as u64, ..Self::new(id, flags & 1 == 1) })
    }

    /// The trace id.
    #[must_use]
    pub fn id(&self) -> u128 {
        u128::from(self.trace_high) << 64 | u128::from(self.trace_low)
    }

    /// Returns the trace id in the format that `kvctl explain` accepts.
    #[must_use]
    pub fn request_id(&self) -> String {
        format!("{:032x}", self.id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_traceparent_is_read_and_a_damaged_one_is_ignored() {
        let (id, span) = ("0af7651916cd43dd8448eb211c80319c", "00000000000000ff");
        let read = TraceContext::from_traceparent(&format!("00-{id}-{span}-01")).unwrap();
        assert_eq!((read.request_id().as_str(), read.span_id, read.sampled), (id, 255, true));
        assert!(!TraceContext::from_traceparent(&format!("01-{id}-{span}-02-more")).unwrap().sampled);
        let zero = "0".repeat(32);
        for text in
            [format!("ff-{id}-{span}-01"), format!("00-{zero}-{span}-01"), format!("00-{id}-{span}-01-"), id.into()]
        {
            assert_eq!(TraceContext::from_traceparent(&text), None, "{text}");
        }
    }
}
