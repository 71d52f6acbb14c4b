# frozen_string_literal: true

# Usage: ruby test.rb REDLOCKD
#
# Tests the client against a real proxy and real nodes.

require "minitest"
require_relative "redlockd"

PROGRAM = ARGV.fetch(0)

class RedlockdTest < Minitest::Test
  FLAGS = %w[
    dev --nodes 3 --listen 127.0.0.1:0 --metrics-listen 127.0.0.1:0 --nodes-timeout 2s --fencing-timeout 2s --log-level error
  ].freeze

  def setup
    @proxy = IO.popen([PROGRAM, *FLAGS])
    line = @proxy.gets until line&.start_with?("listening on")
    # The first address is a closed port, which forces a failover.
    gone = TCPServer.open("127.0.0.1", 0) { |server| server.addr[1] }
    @servers = ["http://127.0.0.1:#{gone}", "http://#{line.split[2]}"]
  end

  def teardown
    Process.kill("TERM", @proxy.pid)
    @proxy.close
  end

  def lock(name = "orders/42", **options, &) = Redlockd.lock(name, servers: @servers, **options, &)

  def test_lock_is_exclusive_renewed_and_released
    first = lock(ttl: 5) do |held|
      sleep 6
      assert held.valid?, "the lease should have been renewed"
      error = assert_raises(Redlockd::Contended) { lock { flunk } }
      assert_match(/held by/, error.message)
      refute_match(/rl1_/, held.inspect)
      held.token
    end
    assert_operator lock(&:token), :>, first
  end

  def test_address_without_a_scheme_is_rejected
    error = assert_raises(ArgumentError) { Redlockd::Proxies.new(["proxy.invalid:50051"]) }
    assert_match(%r{https://}, error.message)
  end

  def test_waiter_acquires_after_the_release
    order = Queue.new
    waiter = nil
    lock do
      waiter = Thread.new { lock(wait: 30) { order << :waiter } }
      sleep 0.5
      order << :holder
    end
    waiter.join
    assert_equal %i[holder waiter], [order.pop, order.pop]
  end

  def test_long_wait_is_split_into_several_requests
    limit = replace_max_request_wait(0.3)
    requests = 0
    waiter = nil
    lock(ttl: 60) do
      waiter = Thread.new do
        counter = TracePoint.new(:call) { |call| requests += 1 if call.method_id == :post }
        counter.enable(target_thread: Thread.current) { lock(wait: 60, &:valid?) }
      end
      Timeout.timeout(30) { sleep 0.05 while requests < 4 && waiter.alive? }
    end
    assert waiter.value
  ensure
    replace_max_request_wait(limit)
  end

  # Returns the previous limit.
  def replace_max_request_wait(seconds)
    Redlockd.send(:remove_const, :MAX_REQUEST_WAIT).tap { Redlockd.const_set(:MAX_REQUEST_WAIT, seconds) }
  end

  def test_only_the_holder_ends_its_lease
    lock do |held|
      Process.wait(fork { exit!(held.release.nil?) })
      assert_raises(Redlockd::Contended) { lock { flunk } }
      held.release
      refute held.valid?
      assert lock(&:valid?)
    end
  end

  def test_lost_lease_block_error_and_invalid_name_are_raised
    assert_raises(Redlockd::Lost) do
      lock(ttl: 1) do |held|
        Process.kill("STOP", @proxy.pid)
        sleep 0.05 while held.valid?
        Process.kill("CONT", @proxy.pid)
      end
    end
    assert_raises(KeyError) { lock("b") { {}.fetch(:mine) } }
    assert_raises(Redlockd::Refused) { lock("redlockd:x") { flunk } }
  end
end

exit Minitest.run([])
