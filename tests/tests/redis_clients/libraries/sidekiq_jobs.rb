# A Sidekiq application. Sidekiq loads it as a worker. Run directly, it enqueues ARGV[0] jobs in two queues.
require "sidekiq"

class RecordedJob
  include Sidekiq::Worker

  def perform(number)
    File.write(ENV.fetch("JOBS_FILE"), "#{number}\n", mode: "a")
  end
end

if $PROGRAM_NAME == __FILE__
  (0...Integer(ARGV[0])).group_by { |number| number.even? ? "critical" : "default" }.each do |queue, numbers|
    Sidekiq::Client.push_bulk("class" => RecordedJob, "queue" => queue, "args" => numbers.map { |number| [number] })
  end
end
