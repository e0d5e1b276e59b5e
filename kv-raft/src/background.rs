//! Low-priority threads for flushes, compactions and draining write buffers. Requests rarely wait for this work.
//!
//! Linux lets a busy thread run for milliseconds before a thread that wakes on the same CPU, and a single client's
//! write wakes a dozen threads. Background threads therefore request a small CPU share in long time slices, so that a
//! thread with a shorter slice preempts them immediately (EEVDF: Stoica, Abdel-Wahab, "Earliest Eligible Virtual
//! Deadline First", 1995; Linux has per-thread slices since 6.12). Their share is a tenth of a normal thread's, so on a
//! saturated machine they run ten times slower but do not starve. While RocksDB has a backlog, its new jobs bypass
//! these threads (`flow::backlog`).
//!
//! These threads must not yield: Linux then charges the whole slice, tenfold at this share. With 100 ms slices and a
//! yield every few rows, two spinning threads are enough to stop all writes of a cluster.
//!
//! Not here: the work that these threads run (`data_engine`).

#[cfg(not(feature = "sim"))]
pub use threads::spawn;
#[cfg(not(feature = "sim"))]
pub(crate) use threads::{Thread, run};

#[cfg(not(feature = "sim"))]
mod threads {
    use std::io;
    use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
    use std::thread::JoinHandle;

    /// The nice increment, which gives a tenth of the default scheduling weight.
    const NICE: i32 = 10;

    /// The highest nice value.
    const NICE_MAX: i32 = 19;

    /// The time slice in nanoseconds, at least three times the default. A thread that never sleeps may wait this long.
    const SLICE: u64 = 10_000_000;

    type Work = Box<dyn FnOnce() + Send>;

    /// A worker thread that runs jobs in order until it is dropped. It is long-lived because memory freed by one thread
    /// is rarely reused by another, and fresh memory costs a page fault per page.
    pub(crate) struct Thread(SyncSender<Work>);

    impl Thread {
        /// Starts the thread.
        pub(crate) fn start() -> io::Result<Self> {
            let (sender, work) = sync_channel::<Work>(1);
            spawn(move || work.iter().for_each(|work| work()))?;
            Ok(Self(sender))
        }

        /// Queues `work`. Returns false and drops it if another job is already queued or the thread has panicked.
        pub(crate) fn run(&self, work: impl FnOnce() + Send + 'static) -> bool {
            match self.0.try_send(Box::new(work)) {
                Ok(()) => true,
                Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => false,
            }
        }
    }

    /// Runs `work` on a new low-priority thread and waits for it. Threads that `work` starts inherit the priority.
    pub(crate) fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        spawn(work)?.join().map_or_else(|panic| std::panic::resume_unwind(panic), Ok)
    }

    /// Runs `work` on a new low-priority thread.
    ///
    /// # Errors
    /// Fails if the operating system cannot create the thread.
    pub fn spawn<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<JoinHandle<T>> {
        std::thread::Builder::new().name("background".to_owned()).spawn(|| {
            if let Err(error) = enter() {
                tracing::debug!(%error, "cannot lower the priority of a background thread");
            }
            work()
        })
    }

    /// Lowers the calling thread's priority permanently, since raising it needs privileges. The scheduling policy is
    /// unchanged.
    fn enter() -> io::Result<()> {
        let mut scheduling = uapi::sched_getattr(0, 0)?;
        scheduling.sched_nice = (scheduling.sched_nice + NICE).min(NICE_MAX);
        scheduling.sched_runtime = SLICE;
        uapi::sched_setattr(0, &scheduling, 0)?;
        Ok(())
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn background_work_and_its_child_threads_have_a_lower_priority() {
            let scheduling = || {
                let found = uapi::sched_getattr(0, 0).unwrap();
                (found.sched_nice, found.sched_runtime)
            };
            let before = scheduling();
            let nice = (before.0 + NICE).min(NICE_MAX);
            let slice = if before.1 > 0 { SLICE } else { 0 };
            let of_both = run(move || (scheduling(), std::thread::spawn(scheduling).join().unwrap()));
            assert_eq!(of_both.unwrap(), ((nice, slice), (nice, slice)), "slices are zero where Linux has none");
            assert_eq!(scheduling(), before);
        }

        #[test]
        fn a_background_thread_runs_jobs_in_order_and_queues_at_most_one() {
            let thread = Thread::start().unwrap();
            let (done, told) = sync_channel(3);
            let (go_on, wait) = sync_channel::<()>(0);
            let begun = done.clone();
            let first = done.clone();
            let work = move || {
                begun.send(0).unwrap();
                wait.recv().unwrap();
                first.send(1).unwrap();
            };
            assert!(thread.run(work));
            assert_eq!(told.recv(), Ok(0));
            assert!(thread.run(move || done.send(2).unwrap()));
            assert!(!thread.run(|| panic!("there is no room")));
            go_on.send(()).unwrap();
            assert_eq!((told.recv(), told.recv()), (Ok(1), Ok(2)));
        }

        #[test]
        fn a_thread_that_panicked_takes_no_work() {
            let thread = Thread::start().unwrap();
            let (last, ended) = sync_channel::<()>(0);
            let panics = move || {
                let _last = last;
                panic!("as it should");
            };
            assert!(thread.run(panics));
            assert!(ended.recv().is_err());
            // The thread drops its receiver only later during unwinding.
            let begun = std::time::Instant::now();
            while thread.run(|| ()) {
                assert!(begun.elapsed() < kv_tier::HANG_TIMEOUT, "it still takes work");
                std::thread::yield_now();
            }
        }
    }
}

/// Runs `work` inline, because the simulation has no threads.
#[cfg(feature = "sim")]
pub(crate) fn run<T>(work: impl FnOnce() -> T) -> std::io::Result<T> {
    Ok(work())
}

/// The simulation's replacement for the worker thread.
#[cfg(feature = "sim")]
pub(crate) struct Thread(());

#[cfg(feature = "sim")]
impl Thread {
    /// Creates the replacement without starting a thread.
    pub(crate) fn start() -> std::io::Result<Self> {
        Ok(Self(()))
    }

    /// Runs `work` like any other blocking work.
    pub(crate) fn run(&self, work: impl FnOnce() + Send + 'static) -> bool {
        drop(crate::blocking::spawn_blocking(work));
        true
    }
}
