# Usage: ruby ruby_client.rb URL PREFIX
require "redis"
require_relative "check"

url, prefix = ARGV
redis, other = Array.new(2) { Redis.new(url: url, id: "shop", reconnect_attempts: 0, timeout: 30) }
entry, count, hash, set, zset = %w[entry count hash set zset].map { |name| "#{prefix}:#{name}" }

# What Rails' cache store sends: marshalled entries, increments on a value that was SET, and deletion by pattern.
check redis.set(entry, Marshal.dump({ id: 1 }), nx: true, px: 100_000), true
check redis.set(entry, "other", nx: true), false
check Marshal.load(redis.get(entry)), { id: 1 }
check redis.mapped_mset(count => 5), "OK"
check redis.pipelined { |pipeline| [pipeline.incrby(count, 2), pipeline.ttl(count), pipeline.expire(count, 100)] }, [7, -1, true]
check redis.multi { |multi| [multi.hset(hash, "name", "Ann"), multi.sadd(set, %w[a b]), multi.zadd(zset, 1.5, "a")] }, [1, 2, true]
check redis.hgetall(hash), { "name" => "Ann" }
check redis.zrange(zset, 0, -1, with_scores: true), [["a", 1.5]]

redis.watch(count) do
  other.incr(count)
  check redis.multi { |multi| multi.set(count, 0) }, nil
end
check redis.evalsha(redis.script(:load, "return redis.call('GET', KEYS[1])"), keys: [count]), "8"

received = []
other.subscribe_with_timeout(30, prefix) do |on|
  on.subscribe { redis.publish(prefix, "hello") }
  on.message do |_channel, message|
    received << message
    other.unsubscribe
  end
end
check received, ["hello"]

check redis.unlink(*redis.scan_each(match: "#{prefix}:*", count: 1000).to_a), 5
puts "passed"
