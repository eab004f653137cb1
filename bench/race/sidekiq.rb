# Sidekiq in the race. contenders.py explains the variables and the output.
require "set"
require "sidekiq"

$stdout.sync = true
JOBS = Integer(ENV["JOBS"])
STEP = Integer(ENV["STEP"])
JOB_S = Integer(ENV["JOB_MS"]) / 1000.0
IS_TIMED = ENV.key?("TIMED")
FAILS = ENV.key?("FAIL")

# By default it logs two lines for each job, which the others do not.
Sidekiq.logger.level = FAILS ? Logger::ERROR : Logger::WARN
# Debian pairs it with a newer Redis library, which would warn at every fetch.
Redis.silence_deprecations = true if Redis.respond_to?(:silence_deprecations=)
Sidekiq.configure_server { |config| config.on(:startup) { puts "ready" } }

class Job
  include Sidekiq::Worker
  sidekiq_options queue: ENV["QUEUE"]
  # Its jitter adds up to 9 s.
  sidekiq_retry_in { 1 }

  LOCK = Mutex.new
  FAILED = Set.new
  @done = @sum = 0

  def self.fail_job(number)
    LOCK.synchronize { Process.kill("TERM", Process.pid) if FAILED.add?(number) && FAILED.size == JOBS }
    raise "down"
  end

  def self.count(number)
    LOCK.synchronize do
      @sum += number
      @done += 1
      puts "step" if @done < JOBS && @done % STEP == 0
      puts "done #{@sum}" if @done >= JOBS
    end
  end

  def perform(number, enqueued_ms)
    Job.fail_job(number) if FAILS
    puts "waited #{Time.now.to_f * 1000 - enqueued_ms}" if IS_TIMED
    sleep JOB_S if JOB_S > 0
    Job.count(number)
  end
end

unless Sidekiq.server?
  puts "ready"
  (0...JOBS).each_slice(ARGV[0] == "single" ? 1 : 1000) do |part|
    if ARGV[0] == "single"
      Job.perform_async(part[0], Time.now.to_f * 1000)
    else
      Job.perform_bulk(part.map { |number| [number, Time.now.to_f * 1000] })
    end
    part.each { |number| Job.count(number) }
    sleep JOB_S if JOB_S > 0
  end
end
