#if defined(__linux__)
#include "tcp-allreduce.h"

#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <cstddef>
#include <cstring>
#include <set>
#include <system_error>
#include <tuple>

namespace gradmesh {

namespace {

/** The number of messages that one system call writes or reads. They fit into a core's cache. */
constexpr size_t BATCH = 8;
/** The number of pieces by which a step runs ahead of the next step. This much data can be in flight before a rank waits for another. */
constexpr uint64_t LEAD = 32;
/** The TCP keepalive settings: the seconds before and between probes of an idle connection, and the number of probes before it fails. */
constexpr int PROBE_SECONDS = 5, PROBES = 4;

/** The start of the kernel's `tcp_info`. glibc's declaration ends before the byte counters, and Alpine packages linux/tcp.h separately. */
struct TcpInfo {
  uint8_t state, congestionState, retransmits;
  uint8_t unused[117];
  uint64_t bytesAcked, bytesReceived;
};
static_assert(offsetof(TcpInfo, bytesAcked) == 120);

Problem systemProblem() { return std::generic_category().message(errno); }

bool wouldBlock() { return errno == EAGAIN || errno == EINTR; }

void setOption(int socket, int level, int name, int value) { setsockopt(socket, level, name, &value, sizeof value); }

/** Returns how many partial sums a slice holds at once, or 0 unless it begins with one term from each of some peers and adds each once. */
size_t depthOf(const TcpSlice& slice, size_t terms) {
  std::set<uint32_t> peers;
  for (size_t i = 0; i < terms; i++) {
    const TcpAction& action = slice.actions[i];
    if (action.kind != TcpAction::collect || action.step != slice.actions[0].step || !peers.insert(action.peer).second) return 0;
  }
  std::set<int32_t> seen;
  size_t depth = 0, most = 0;
  for (const int32_t item : slice.order) {
    if (item < 0 && depth < 2) return 0;
    if (item >= 0 && (static_cast<size_t>(item) > terms || !seen.insert(item).second)) return 0;
    depth = item < 0 ? depth - 1 : depth + 1;
    most = std::max(most, depth);
  }
  return depth == 1 && seen.size() == terms + 1 ? most : 0;
}

size_t countOf(const TcpSlice& slice, TcpAction::Kind kind) {
  return static_cast<size_t>(std::count_if(slice.actions.begin(), slice.actions.end(), [&](const TcpAction& a) { return a.kind == kind; }));
}

}  // namespace

size_t TcpAllreduce::Flow::values() const { return std::min(PIECE_FLOATS, end - at()); }

// A message of bfloat16 is padded, so that the floats of the next one are aligned.
size_t TcpAllreduce::Flow::bytes() const { return (isBfloat ? (values() + 1) / 2 : values()) * sizeof(float); }

// Both ends of a connection order pieces by the same key. A piece only waits for pieces with a lower key, or for a send with the same key.
// The lowest piece that has not arrived is therefore next at both of its ends and waits for nothing, so an allreduce cannot deadlock,
// however small the socket buffers are. The terms of a collected piece have one key, so they are next on all their connections together.
void TcpAllreduce::Connection::look() {
  auto key = [](const Flow* flow) { return std::tuple(flow->done + LEAD * flow->action.step, flow->done, flow->start); };
  auto lowest = std::min_element(flows.begin(), flows.end(), [&](const Flow* a, const Flow* b) { return key(a) < key(b); });
  head = lowest == flows.end() ? nullptr : *lowest;
}

void TcpAllreduce::Connection::pass() {
  head->done++;
  if (head->at() >= head->end) flows.erase(std::find(flows.begin(), flows.end(), head));
  look();
}

TcpAllreduce::TcpAllreduce(const Kernels& kernels, GradmeshArena* own, uint64_t floats, std::function<void(Outcome)> done)
    : kernels_(kernels), own_(own), floats_(std::min(floats, own->bytes / sizeof(float))), done_(std::move(done)) {
  own_->retain(own_);
}

TcpAllreduce::~TcpAllreduce() {
  stop();
  for (const Connection& connection : connections_) ::close(connection.socket);
  if (call_ >= 0) ::close(call_);
  own_->release(own_);
}

TcpAllreduce::Connection* TcpAllreduce::connectionOf(const TcpAction& action) {
  for (Connection& connection : connections_) if (connection.peer == action.peer && connection.sends == (action.kind == TcpAction::send))
    return &connection;
  return nullptr;
}

Problem TcpAllreduce::attach(uint32_t peer, bool sends, int socket, std::unique_ptr<Aead> cipher) {
  if (duty_.load() != nothing || thread_.joinable()) return "connections must be attached before the first allreduce";
  if (connectionOf({sends ? TcpAction::send : TcpAction::place, peer, 0}) != nullptr)
    return "a connection to this rank in this direction is already attached";
  Connection connection{peer, sends, -1, std::move(cipher), {}, 0, 0, {}};
  connection.memory.resize(BATCH * (PIECE_FLOATS + connection.tag() / sizeof(float)));
  connections_.reserve(connections_.size() + 1);
  connection.socket = fcntl(socket, F_DUPFD_CLOEXEC, 0);
  if (connection.socket < 0) return systemProblem();
  // A router may drop only this connection, which the channels to the same peer would not detect.
  setOption(connection.socket, SOL_SOCKET, SO_KEEPALIVE, 1);
  setOption(connection.socket, IPPROTO_TCP, TCP_KEEPIDLE, PROBE_SECONDS);
  setOption(connection.socket, IPPROTO_TCP, TCP_KEEPINTVL, PROBE_SECONDS);
  setOption(connection.socket, IPPROTO_TCP, TCP_KEEPCNT, PROBES);
  setOption(connection.socket, IPPROTO_TCP, TCP_NODELAY, 1);
  connections_.push_back(std::move(connection));
  return {};
}

std::vector<TcpAllreduce::Traffic> TcpAllreduce::traffic() const {
  std::vector<Traffic> all;
  for (const Connection& connection : connections_) {
    TcpInfo info{};
    socklen_t length = sizeof info;
    // Without the byte counters, a slow connection could not be told from a stalled one. TCP's keepalive is then the only deadline.
    if (getsockopt(connection.socket, IPPROTO_TCP, TCP_INFO, &info, &length) != 0 || length < sizeof info) info = {};
    all.push_back({connection.peer, connection.sends ? info.bytesAcked : info.bytesReceived, connection.sends && info.retransmits > 0});
  }
  return all;
}

Problem TcpAllreduce::plan(std::vector<TcpSlice> slices) {
  // The background thread reads the plans.
  if (duty_.load() == working) return "a plan cannot be added while an allreduce is in progress";
  std::sort(slices.begin(), slices.end(),
      [](const TcpSlice& a, const TcpSlice& b) { return std::tie(a.start, a.end) < std::tie(b.start, b.end); });
  std::vector<Flow> flows;
  uint64_t last = 0;
  for (const TcpSlice& slice : slices) {
    if (slice.start < last || slice.end < slice.start || slice.end > floats_)
      return "an allreduce slice lies outside the array or overlaps another slice";
    last = slice.end;
    if (countOf(slice, slice.isBfloat ? TcpAction::reduce : TcpAction::collect) > 0)
      return "float32 is summed with reduce, and bfloat16 with collect";
    if (const size_t terms = countOf(slice, TcpAction::collect); terms > 0) {
      const size_t depth = depthOf(slice, terms);
      if (depth == 0) return "the order of a slice does not fit the terms that it collects";
      partialSums_.resize(std::max<size_t>(partialSums_.size(), depth * PIECE_FLOATS));
    }
    uint64_t earliest = 0;
    for (const TcpAction& action : slice.actions) {
      if (connectionOf(action) == nullptr)
        return "there is no connection in the required direction with rank " + std::to_string(action.peer);
      const bool collects = action.kind == TcpAction::collect;
      if (action.step < earliest && !collects) return "the steps of a slice are out of order";
      earliest = uint64_t{action.step} + (action.kind != TcpAction::send);
      if (slice.start == slice.end) continue;
      const auto index = static_cast<size_t>(&action - slice.actions.data());
      flows.push_back({action, slice.start, slice.end, index == 0 || collects, slice.isBfloat, index, {}});
      if (index == 0) flows.back().order = slice.order;
    }
  }
  plans_.push_back(std::move(flows));
  return {};
}

Problem TcpAllreduce::begin(size_t plan) {
  if (duty_.load() != nothing || plan >= plans_.size()) return "an allreduce cannot start in the current state";
  if (call_ < 0) call_ = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  if (call_ < 0) return systemProblem();
  if (!thread_.joinable()) thread_ = std::thread([this] { work(); });
  plan_ = plan;
  duty_.store(working);
  eventfd_write(call_, 1);
  return {};
}

void TcpAllreduce::work() {
  for (Duty duty; (duty = duty_.load()) != ending;) {
    if (duty != working) await(-1);
    else if (run()) {
      for (Connection& connection : connections_) connection.waits = false;
      Outcome outcome = std::move(outcome_);
      if (duty_.compare_exchange_strong(duty, outcome.problem.empty() ? nothing : broken)) done_(std::move(outcome));
    }
  }
}

bool TcpAllreduce::run() {
  outcome_ = {};
  for (Flow& flow : plans_[plan_]) {
    flow.done = 0;
    connectionOf(flow.action)->flows.push_back(&flow);
  }
  for (Connection& connection : connections_) connection.look();
  while (duty_.load() == working) {
    bool moved = false, left = false, waits = false;
    for (Connection& connection : connections_) {
      moved |= connection.sends ? send(connection) : receive(connection);
      if (!outcome_.problem.empty()) return true;
      left |= connection.head != nullptr || (connection.sends && connection.from < connection.to);
      waits |= connection.waits;
    }
    if (!left) return true;
    if (waits || !moved) await(moved ? 0 : -1);
  }
  return false;
}

bool TcpAllreduce::send(Connection& connection) {
  bool moved = false;
  if (connection.from == connection.to) connection.from = connection.to = 0;
  while (connection.head != nullptr && connection.head->ready()) {
    const size_t bytes = connection.head->bytes();
    if (connection.to + bytes + connection.tag() > connection.memory.size() * sizeof(float)) break;
    const auto* text = reinterpret_cast<const uint8_t*>(floats() + connection.head->at());
    if (connection.head->isBfloat) {
      packed_[bytes - 2] = packed_[bytes - 1] = 0;
      kernels_.packBfloat(floats() + connection.head->at(), packed_.data(), connection.head->values());
      text = packed_.data();
    }
    if (!connection.cipher) std::memcpy(connection.data() + connection.to, text, bytes);
    else if (!connection.cipher->seal(text, bytes, connection.data() + connection.to))
      return fail(connection, "OpenSSL failed to encrypt a message");
    connection.to += bytes + connection.tag();
    connection.pass();
    moved = true;
  }
  if (connection.from == connection.to || connection.waits) return moved;
  const ssize_t written = ::send(connection.socket, connection.data() + connection.from, connection.to - connection.from,
      MSG_DONTWAIT | MSG_NOSIGNAL);
  if (written < 0 && !wouldBlock()) return fail(connection, systemProblem());
  if (written > 0) {
    connection.from += static_cast<size_t>(written);
    outcome_.sent += static_cast<uint64_t>(written);
  }
  connection.waits = connection.from < connection.to;
  return moved || written > 0;
}

bool TcpAllreduce::receive(Connection& connection) {
  if (connection.head == nullptr) return false;
  bool moved = false;
  if (!connection.hasMessage() && !connection.waits) {
    // Move the incomplete message to the start of the buffer, so that the following messages fit completely.
    std::memmove(connection.data(), connection.data() + connection.from, connection.to - connection.from);
    connection.to -= connection.from;
    connection.from = 0;
    const size_t room = connection.memory.size() * sizeof(float) - connection.to;
    const ssize_t came = recv(connection.socket, connection.data() + connection.to, room, MSG_DONTWAIT);
    if (came == 0) return fail(connection, "the other end has closed the connection");
    if (came < 0 && !wouldBlock()) return fail(connection, systemProblem());
    moved = came > 0;
    if (moved) connection.to += static_cast<size_t>(came);
    connection.waits = !moved || static_cast<size_t>(came) < room;
  }
  while (connection.hasMessage() && connection.head->ready() && apply(connection)) moved = true;
  // Any further data belongs to the next allreduce.
  if (connection.head == nullptr) connection.waits = false;
  return moved;
}

bool TcpAllreduce::apply(Connection& connection) {
  const Flow& flow = *connection.head;
  if (flow.action.kind == TcpAction::collect) return collect(&flow - flow.term);
  const size_t count = flow.values();
  float* own = floats() + flow.at();
  if (flow.action.kind == TcpAction::place && !flow.isBfloat) return take(connection, reinterpret_cast<uint8_t*>(own));
  uint8_t* message = connection.data() + connection.from;
  if (!take(connection, message)) return false;
  if (flow.isBfloat) placeBfloat(message, own, count);
  else kernels_.add(own, reinterpret_cast<const float*>(message), count);
  return true;
}

bool TcpAllreduce::collect(const Flow* terms) {
  const size_t ownTerm = terms->order.size() / 2;
  for (const Flow* term = terms; term < terms + ownTerm; term++) {
    const Connection& connection = *connectionOf(term->action);
    if (connection.head != term || !connection.hasMessage()) return false;
  }
  const size_t count = terms->values();
  float* own = floats() + terms->at();
  float* next = partialSums_.data();
  for (const int32_t item : terms->order) {
    if (item < 0) {
      next -= PIECE_FLOATS;
      kernels_.add(next - PIECE_FLOATS, next, count);
      continue;
    }
    // This rank's term is rounded like the others, so that the sum does not depend on who computes it.
    if (static_cast<size_t>(item) == ownTerm) kernels_.packBfloat(own, packed_.data(), count);
    else if (!take(*connectionOf(terms[item].action), packed_.data())) return false;
    kernels_.unpackBfloat(packed_.data(), next, count);
    next += PIECE_FLOATS;
  }
  kernels_.packBfloat(partialSums_.data(), packed_.data(), count);
  placeBfloat(packed_.data(), own, count);
  return true;
}

bool TcpAllreduce::take(Connection& connection, uint8_t* text) {
  const size_t bytes = connection.head->bytes();
  uint8_t* message = connection.data() + connection.from;
  if (connection.cipher && !connection.cipher->open(message, bytes, text))
    return fail(connection, "a message was not encrypted with the key of this data connection");
  if (!connection.cipher && text != message) std::memcpy(text, message, bytes);
  connection.from += bytes + connection.tag();
  connection.pass();
  return true;
}

void TcpAllreduce::placeBfloat(const uint8_t* from, float* into, size_t count) {
  kernels_.unpackBfloat(from, into, count);
  // The sum over channels adds its values to zeros, which drops the sign of -0.
  kernels_.add(into, zeros_.data(), count);
}

void TcpAllreduce::await(int timeout) {
  std::vector<pollfd> waiting{{call_, POLLIN, 0}};
  const bool works = duty_.load() == working;
  for (size_t i = 0; works && i < connections_.size(); i++) {
    const Connection& connection = connections_[i];
    waiting.push_back({connection.waits ? connection.socket : -1, static_cast<short>(connection.sends ? POLLOUT : POLLIN), 0});
  }
  if (poll(waiting.data(), waiting.size(), timeout) <= 0) return;
  eventfd_t calls;
  if (waiting[0].revents != 0) eventfd_read(call_, &calls);
  for (size_t i = 1; i < waiting.size(); i++) if (waiting[i].revents != 0) connections_[i - 1].waits = false;
}

bool TcpAllreduce::fail(const Connection& connection, Problem problem) {
  outcome_.problem = std::move(problem);
  outcome_.peer = connection.peer;
  return false;
}

void TcpAllreduce::stop() {
  duty_.store(ending);
  if (thread_.joinable()) {
    eventfd_write(call_, 1);
    thread_.join();
  }
}

}  // namespace gradmesh
#endif
