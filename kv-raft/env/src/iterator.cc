#include "kv-env/src/iterator.h"

#include <stdexcept>

namespace kv {

std::unique_ptr<std::string> stop_key(const rocksdb_iterator_t& iterator) {
  rocksdb::Status status = iterator.rep->status();
  std::unique_ptr<std::string> key;
  if (status.IsIncomplete()) {
    key = std::make_unique<std::string>();
    status = iterator.rep->GetProperty("rocksdb.iterator.internal-key", key.get());
  }
  if (!status.ok()) {
    throw std::runtime_error(status.ToString());
  }
  return key;
}

}  // namespace kv
