# frozen_string_literal: true

# A minimal redlockd client that runs a block under a lock, using the JSON API:
#
#   Redlockd.lock("orders/42", ttl: 10, wait: 5) do |lock|
#     write(lock.token) if lock.valid?
#   end
#
# A thread renews the lease while the block runs. Ruby cannot safely interrupt a block, so a
# long-running block must check `valid?`.

require "json"
require "net/http"
require "securerandom"
require "socket"

module Redlockd
  class Error < StandardError; end
  # Another client still held the lock when the wait ended.
  class Contended < Error; end
  # The lease ended before the block finished.
  class Lost < Error; end
  # No proxy, or no quorum of nodes, responded in time.
  class Unavailable < Error; end
  # The proxy rejected the client or an argument. Retrying will not help.
  class Refused < Error; end

  # The timeout for a call that does not wait for a lock, in seconds.
  CALL_TIMEOUT = 2
  # How long to keep retrying while no proxy can serve a request, in seconds.
  RETRY_TIMEOUT = 10
  # The longest wait of one request, in seconds. It is below the timeouts of common load balancers.
  MAX_REQUEST_WAIT = 10
  MAX_RESPONSE_BYTES = 4 << 20
  FINAL_ERRORS = %w[invalid_argument unauthenticated permission_denied].freeze
  # A clock that keeps running while the host is suspended, if the system has one.
  CLOCK = defined?(Process::CLOCK_BOOTTIME) ? Process::CLOCK_BOOTTIME : Process::CLOCK_MONOTONIC

  def self.now = Process.clock_gettime(CLOCK)

  # Acquires the lock, yields the lease, and returns the block's result. Raises Lost if the lease
  # was lost. Durations are in seconds, and `servers` are `http://` or `https://` proxy URLs.
  def self.lock(name, ttl: 10, wait: 0, servers: ENV.fetch("REDLOCKD_SERVER", "http://127.0.0.1:50051").split(","))
    proxies = Proxies.new(servers)
    lease = Lease.new(proxies, ttl, *acquire(proxies, name, ttl, wait))
    begin
      result = yield lease if lease.valid?
      raise Lost, "the lease of #{name.inspect} is lost" if lease.lost?

      result
    ensure
      lease.release
    end
  end

  def self.acquire(proxies, name, ttl, wait)
    # The request ID is secret: anyone who knows it can take over the lock. A retry reuses it with a
    # higher attempt number, so that it is not blocked by its own earlier attempt.
    request = { name:, ttl: "#{ttl}s", owner: "#{Socket.gethostname}:#{Process.pid}", requestId: SecureRandom.base64(16), attempt: 0 }
    started = now
    deadline = started + wait
    retried_copy = false
    loop do
      response, sent = proxies.call("Acquire", deadline + RETRY_TIMEOUT, wait_deadline: deadline) do |remaining|
        request.merge!(wait: format("%.3fs", remaining), attempt: request[:attempt] + 1)
        # `waited` keeps the queue position across the requests of a long wait.
        request[:attempt] > 1 && remaining >= 0.001 ? request.merge(waited: format("%.3fs", now - started)) : request
      end
      return response["granted"], sent if response["granted"]

      # A gateway has sent the request twice. A higher attempt takes over the copy's lease.
      if response.dig("contended", "heldBySameRequest") && !retried_copy
        retried_copy = true
        next
      end
      raise Contended, "#{name.inspect} is held by #{response.dig("contended", "owner").inspect}" if now + 0.1 >= deadline

      # Pause only if the proxy did not queue the request.
      sleep 0.1 if now - sent < 1
    end
  end
  private_class_method :acquire

  # A held lock, renewed by a background thread.
  class Lease
    # The fencing token. Send it with every read and write. The resource should reject lower ones.
    attr_reader :token

    def initialize(proxies, ttl, granted, sent)
      @proxies = proxies
      @ttl = ttl
      @token = Integer(granted["fencingToken"])
      @lock_id = granted["lockId"]
      @deadline = expiry_of(granted, sent)
      @pid = Process.pid
      @renewals = Thread.new { renew(sent) }
    end

    # Returns the remaining validity in seconds, less a margin for the holder to stop.
    def valid_for = @lost || @released ? 0 : [@deadline - [@ttl / 20.0, 0.5].min - Redlockd.now, 0].max

    def valid? = !lost? && !@released

    # Returns whether the lease ended before it was released. A late renewal does not revive it.
    def lost?
      @lost = true if !@released && valid_for.zero?
      @lost == true
    end

    # Releases the lock. Ignores errors, because an unreleased lease expires by itself. Does nothing
    # in a forked child, whose parent is still inside its block.
    def release
      return if @released || Process.pid != @pid

      @renewals.kill.join
      @lost = lost?
      @released = true
      @proxies.call("Release", @deadline) { { lockId: @lock_id } }
    rescue Error
      nil
    end

    def inspect = "#<Redlockd::Lease #{@token}>"

    private

    # Returns the expiry time, measured from just before the request was sent.
    def expiry_of(response, sent) = [sent + response["servedFor"].to_f, Redlockd.now].min + response["validity"].to_f

    def renew(renewed)
      while valid?
        # The proxy shortens renewals after an operator has lowered the maximum TTL.
        period = [@ttl, @deadline - renewed].min
        sleep [renewed + (period / 3.0) - Redlockd.now, 0].max
        # Limit the timeout so that a hung proxy leaves time to try the next one.
        timeout = [CALL_TIMEOUT, period / 6.0].min
        response, renewed = @proxies.call("Renew", @deadline, timeout:) { { lockId: @lock_id, ttl: "#{@ttl}s" } }
        return @lost = true unless response["renewed"]

        @deadline = [@deadline, expiry_of(response["renewed"], renewed)].max if valid?
      end
    rescue Error
      # Stop renewing and let the lease expire.
    end
  end

  # Sends calls to a list of proxies, with failover.
  class Proxies
    def initialize(servers)
      @servers = servers.map(&:strip).map do |server|
        # URI would take a hostname for the scheme, and the request would go to localhost.
        server.match?(%r{\Ahttps?://}i) or raise ArgumentError, "#{server.inspect} is not a proxy URL; start it with https:// or http://"
        URI(server)
      end
    end

    # Returns the response and the time just before the request was sent. The block builds the
    # message for each attempt.
    def call(method, deadline, wait_deadline: 0, timeout: CALL_TIMEOUT)
      loop do
        wait = (wait_deadline - Redlockd.now).clamp(0, MAX_REQUEST_WAIT)
        message = JSON.generate(yield(wait))
        sent = Redlockd.now
        return decode(post(@servers.first, "/redlock.v1.LockService/#{method}", message, wait + timeout)), sent
      rescue Unavailable, SystemCallError, IOError, Timeout::Error, SocketError, OpenSSL::SSL::SSLError => error
        raise Unavailable, "#{@servers.first}: #{error.message.inspect}" if Redlockd.now >= deadline

        @servers.rotate!
        sleep rand(0.05..0.1)
      end
    end

    private

    def post(server, path, message, timeout)
      # The nil argument disables any HTTP proxy from the environment.
      http = Net::HTTP.new(server.hostname, server.port, nil)
      http.use_ssl = server.scheme == "https"
      http.open_timeout = CALL_TIMEOUT
      http.read_timeout = timeout
      http.start do
        request = Net::HTTP::Post.new(path, "content-type" => "application/json")
        http.request(request, message) do |response|
          text = +""
          response.read_body { |chunk| (text << chunk).size <= MAX_RESPONSE_BYTES or raise Unavailable, "response exceeds 4 MiB" }
          return response.code, text
        end
      end
    end

    def decode((status, text))
      response = JSON.parse(text)
      return response if status == "200"

      raise FINAL_ERRORS.include?(response["code"]) ? Refused : Unavailable, response["message"].inspect
    rescue JSON::ParserError
      raise Unavailable, "not a redlockd response (HTTP #{status})"
    end
  end
end
