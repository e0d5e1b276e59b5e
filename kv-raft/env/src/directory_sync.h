// A file system that postpones the directory sync for new files until the next write to the manifest.
//
// In an atomic flush, RocksDB syncs its directory while it holds the database mutex. Every snapshot, size estimate and
// memtable switch would wait for that sync. RocksDB writes the manifest without the mutex, one writer at a time.
//
// Invariant: the manifest names a file only after the file's directory entry is durable. The write-ahead log, whose
// files the manifest does not name, must not be used.

#pragma once

#include <memory>

#include "rocksdb/file_system.h"

namespace kv {

std::shared_ptr<rocksdb::FileSystem> with_deferred_directory_syncs(const std::shared_ptr<rocksdb::FileSystem>& base);

}  // namespace kv
