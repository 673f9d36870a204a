# redis-rb: find the replica of a healthy site, and of one that is cut off, by asking the latter first.

require "redis"

sentinels = ARGV.map { |url| { host: URI(url).host, port: URI(url).port } }
cut_off, *healthy = sentinels.map { |each| each[:port] }

{ "CA" => healthy.take(1), "IR" => healthy }.each do |site, ports|
  # Release 4 takes the name of the master from the URL, and release 5 from `name`.
  kv = Redis.new(url: "redis://#{site}", name: site, sentinels: sentinels, timeout: 15, reconnect_attempts: 0)
  abort "the write of #{site} was not applied once" unless kv.incr("ruby:#{site}") == 1
  port = kv.client(:info)[/laddr=\S+:(\d+)/, 1].to_i
  abort "the clients of #{site} were sent to port #{port}, and #{cut_off} is cut off" unless ports.include?(port)
end
