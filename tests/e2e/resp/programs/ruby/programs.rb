# Usage: ruby programs.rb rails PORT. See test_programs.py. Needs Debian's ruby-activesupport and ruby-redis.
require "active_support"
require "active_support/core_ext"

def equal(actual, expected)
  raise "got #{actual.inspect}, expected #{expected.inspect}" unless actual == expected
end

cache = ActiveSupport::Cache.lookup_store(:redis_cache_store, url: "redis://127.0.0.1:#{ARGV[1]}")
many = (1..20).index_by { |number| "key#{number}" }
equal [cache.fetch("a", expires_in: 3600) { 1 }, cache.fetch("a") { 2 }], [1, 1]
cache.write_multi(many)
equal cache.read_multi(*many.keys, "none"), many
equal cache.increment("count", 3, expires_in: 3600), 3
equal cache.decrement("count"), 2
cache.delete_matched("key*")
equal cache.read_multi(*many.keys, "a"), { "a" => 1 }
cache.delete("a")
equal cache.read("a"), nil
