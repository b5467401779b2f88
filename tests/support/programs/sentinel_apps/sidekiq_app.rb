# The worker (`sidekiq -r FILE`) and the producer. The arguments and the ledger are those of ledger.py.
require "sidekiq"
require "sidekiq/api"
require "sidekiq_config"

BROKEN_JOB = -1
GATE = "#{ENV["JOBS_DIR"]}/gate"

def note(event, job)
  line = "#{Process.clock_gettime(Process::CLOCK_MONOTONIC)} #{event} #{job} #{Process.pid}\n"
  File.write("#{ENV["JOBS_DIR"]}/events", line, mode: "a")
end

class Work
  include Sidekiq::Job

  def perform(job, result_key = nil)
    raise "BrokenJob" if job == BROKEN_JOB

    note("held", job) if File.exist?(GATE)
    sleep 0.02 while File.exist?(GATE)
    note("ran", job)
    Sidekiq.redis { |redis| redis.set(result_key, 2 * job) } if result_key
  end
end

$stdout.sync = true
if Sidekiq.server?
  Sidekiq.default_configuration[:poll_interval_average] = 1
elsif ARGV[0] == "broken"
  Work.set(retry: 0).perform_async(BROKEN_JOB)
elsif ARGV[0] == "failed"
  [*Sidekiq::RetrySet.new, *Sidekiq::DeadSet.new].each { |job| puts "failed: #{job["error_message"]}" }
elsif ARGV[0] == "result"
  Work.perform_in(1, 21, "result")
  sleep 0.1 until (result = Sidekiq.redis { |redis| redis.get("result") })
  puts result
else
  (100...100 + ARGV[0].to_i).each do |job|
    $stdin.gets
    note("sent", job)
    begin
      Work.perform_async(job)
      note("acknowledged", job)
    rescue RedisClient::Error => error
      puts error.inspect
      note("failed", job)
    end
    sleep ARGV[1].to_f
  end
end
