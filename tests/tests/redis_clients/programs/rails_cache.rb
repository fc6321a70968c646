# Usage: ruby rails_cache.rb URL PREFIX
require "active_support"
require "active_support/cache/redis_cache_store"
require_relative "check"

url, prefix = ARGV
# By default the store turns an error into a miss.
reraise = ->(exception:, **) { raise exception }
cache = ActiveSupport::Cache::RedisCacheStore.new(url: url, namespace: prefix, read_timeout: 30, error_handler: reraise)

page = { id: 1, body: "compressed " * 1000 }
check cache.fetch("page", expires_in: 100, race_condition_ttl: 5) { page }, page
check cache.fetch("page") { :miss }, page
check cache.write("page", "other", unless_exist: true), false

cache.write_multi({ "user/1" => "Ann", "user/2" => "Bo" })
check cache.fetch_multi("user/1", "user/3") { "Cy" }, { "user/1" => "Ann", "user/3" => "Cy" }
cache.delete_matched("user/*")
check cache.read_multi("user/1", "user/2", "user/3", "page").keys, ["page"]

cache.write("count", 5, raw: true)
check [cache.increment("count", 2, expires_in: 100), cache.decrement("count"), cache.read("count", raw: true)], [7, 6, "6"]

cache.clear
check cache.read_multi("page", "count"), {}
puts "passed"
