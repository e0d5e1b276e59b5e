// Chooses the threads on which RocksDB's flushes and compactions run.

#pragma once

#include <atomic>
#include <memory>

#include "rocksdb/env.h"
#include "rocksdb/threadpool.h"

namespace kv {

// The pool for new jobs of each kind, or null for RocksDB's own pools.
struct UrgentPool {
  std::atomic<rocksdb::ThreadPool*> flushes{nullptr};
  std::atomic<rocksdb::ThreadPool*> compactions{nullptr};
};

// RocksDB's own pools have a low priority, which a thread cannot raise again without privileges. Urgent jobs therefore
// run in a second pool. They cannot be unscheduled, which RocksDB handles like jobs that have already started.
class SchedulingEnv final : public rocksdb::EnvWrapper {
 public:
  SchedulingEnv(std::unique_ptr<rocksdb::Env> base, std::shared_ptr<UrgentPool> urgent)
      : EnvWrapper(std::move(base)), urgent_(std::move(urgent)) {
    // By default, RocksDB would reach both through adapters to the old Env interface, which drop the options of a call.
    file_system_ = target()->GetFileSystem();
    system_clock_ = target()->GetSystemClock();
  }

  [[nodiscard]] const char* Name() const override { return "SchedulingEnv"; }

  void Schedule(void (*job)(void*), void* argument, Priority priority, void* tag, void (*unschedule)(void*)) override {
    if (rocksdb::ThreadPool* pool = (priority == HIGH ? urgent_->flushes : urgent_->compactions).load()) {
      pool->SubmitJob([job, argument] { job(argument); });
    } else {
      EnvWrapper::Schedule(job, argument, priority, tag, unschedule);
    }
  }

 private:
  std::shared_ptr<UrgentPool> urgent_;
};

}  // namespace kv
