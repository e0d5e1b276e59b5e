//! Gives the etcd frontend a scratch file of the data engine, whose calls run on the blocking pool.
//!
//! Not here: the file's encryption and disk space (kv-raft, `data_engine::scratch`).

use std::io;
use std::sync::Arc;

use kv_raft::blocking::{off_async_threads, spawn_blocking};
use kv_raft::data_engine::{DataEngine, ScratchFile};
use parking_lot::Mutex;

/// Holds `None` only while it is dropped.
struct SharedFile(Arc<Mutex<Option<ScratchFile>>>);

/// Returns `None` if the engine has no scratch file to give.
pub(super) async fn create(engine: DataEngine) -> Option<Box<dyn kv_etcd::node::ScratchFile>> {
    let file = spawn_blocking(move || engine.scratch_file()).await.ok()??;
    Some(Box::new(SharedFile(Arc::new(Mutex::new(Some(file))))))
}

impl SharedFile {
    async fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&mut ScratchFile) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let file = Arc::clone(&self.0);
        let run = move || file.lock().as_mut().map_or_else(|| Err(io::ErrorKind::NotFound.into()), call);
        spawn_blocking(run).await.map_err(io::Error::other)?
    }
}

#[tonic::async_trait]
impl kv_etcd::node::ScratchFile for SharedFile {
    async fn append(&mut self, data: Vec<u8>) -> io::Result<()> {
        self.call(move |file| file.append(&data)).await
    }

    async fn read_at(&mut self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        self.call(move |file| file.read_at(offset, length)).await
    }
}

impl Drop for SharedFile {
    fn drop(&mut self) {
        // The file system takes long to free a large file.
        off_async_threads(|| drop(self.0.lock().take()));
    }
}
