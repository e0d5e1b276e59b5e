# frozen_string_literal: true

# Sidekiq: plain and scheduled jobs, jobs that fail at first, and its API. As a script, this file is the producer; the
# worker requires it. support/programs.py describes how both are run.

require "io/wait"
require "sidekiq"
require "sidekiq/api"

IS_KEPT = ENV.fetch("CONNECTIONS") == "kept"
# A client that times out closes its own connection, which a busy machine must not cause.
TIMEOUT_SECONDS = 60
PAUSE_SECONDS = 0.05
JOBS_MAX = 10_000

def report_event(kind, text)
  $stdout.syswrite("#{kind} #{text}\n")
end

class Planned < StandardError; end

class Job
  include Sidekiq::Worker
  sidekiq_retry_in { 1 }

  FAILED = {}

  def perform(name)
    if name.start_with?("failing") && !FAILED.key?(name)
      FAILED[name] = true
      raise Planned
    end
    report_event("done", name)
  end
end

Redis.silence_deprecations = true
Sidekiq.logger = Sidekiq::Logger.new($stderr, level: :warn)
Sidekiq.redis = { url: ENV.fetch("REDIS_URL"), network_timeout: TIMEOUT_SECONDS }
Sidekiq.options[:poll_interval_average] = 0.2
Sidekiq.error_handlers.replace([->(error, _) { report_event("error", error.inspect) unless error.is_a?(Planned) }])

# The names of the jobs that were acknowledged. The backlog is due in an hour.
def produce
  kinds = { "plain" => 0, "scheduled" => 0.2, "failing" => 0, "backlog" => 3600 }.cycle
  (0...JOBS_MAX).each_with_object([]) do |number, sent|
    break sent if $stdin.wait_readable(PAUSE_SECONDS)

    kind, delay = kinds.next
    Job.perform_in(delay, "#{kind}-#{number}")
    report_event("sent", sent.push("#{kind}-#{number}").last)
  rescue Redis::BaseError => e
    report_event("error", e.inspect)
  end
end

# Waits until the statistics are as expected. It forces retries, which would otherwise wait for up to ten seconds.
def await(expected)
  found = nil
  (TIMEOUT_SECONDS / 0.2).to_i.times do
    Sidekiq::RetrySet.new.retry_all
    stats = Sidekiq::Stats.new
    found = expected.to_h { |name, _| [name, stats.public_send(name)] }
    return if found == expected

    sleep(0.2)
  end
  abort("expected #{expected}, found #{found}")
end

unless Sidekiq.server?
  sent = produce
  Sidekiq::ScheduledSet.new.scan("backlog").to_a.each(&:add_to_queue)
  failing = sent.grep(/failing/).size
  counts = IS_KEPT ? { processed: sent.size + failing, failed: failing } : {}
  await({ enqueued: 0, scheduled_size: 0, retry_size: 0, dead_size: 0, processes_size: 1, **counts })
end
