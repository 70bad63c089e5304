#if defined(__linux__)
#include "lane-sum.h"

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

}  // namespace

size_t LaneSum::Flow::bytes() const { return std::min(LANE_PIECE, end - at()) * sizeof(float); }

// Both ends of a connection order pieces by the same key. A piece only waits for pieces with a lower key, or for a send with the same key.
// The lowest piece that has not arrived is therefore next at both of its ends and waits for nothing, so an allreduce cannot deadlock,
// however small the socket buffers are.
void LaneSum::Lane::look() {
  auto key = [](const Flow* flow) { return std::tuple(flow->done + LEAD * flow->action.step, flow->done, flow->start); };
  auto lowest = std::min_element(flows.begin(), flows.end(), [&](const Flow* a, const Flow* b) { return key(a) < key(b); });
  head = lowest == flows.end() ? nullptr : *lowest;
}

void LaneSum::Lane::pass() {
  head->done++;
  if (head->at() >= head->end) flows.erase(std::find(flows.begin(), flows.end(), head));
  look();
}

LaneSum::LaneSum(const Kernels& kernels, GradmeshArena* own, uint64_t floats, std::function<void(Outcome)> done)
    : kernels_(kernels), own_(own), floats_(std::min(floats, own->bytes / sizeof(float))), done_(std::move(done)) {
  own_->retain(own_);
}

LaneSum::~LaneSum() {
  stop();
  for (const Lane& lane : lanes_) ::close(lane.socket);
  if (call_ >= 0) ::close(call_);
  own_->release(own_);
}

LaneSum::Lane* LaneSum::laneOf(const LaneAction& action) {
  for (Lane& lane : lanes_) if (lane.peer == action.peer && lane.sends == (action.kind == LaneAction::send)) return &lane;
  return nullptr;
}

Problem LaneSum::attach(uint32_t peer, bool sends, int socket, std::unique_ptr<Aead> cipher) {
  if (duty_.load() != nothing || thread_.joinable()) return "connections must be attached before the first allreduce";
  if (laneOf({sends ? LaneAction::send : LaneAction::place, peer, 0}) != nullptr) return "a connection to this rank in this direction is already attached";
  Lane lane{peer, sends, -1, std::move(cipher), {}, 0, 0, {}};
  lane.memory.resize(BATCH * (LANE_PIECE + lane.tag() / sizeof(float)));
  lanes_.reserve(lanes_.size() + 1);
  lane.socket = fcntl(socket, F_DUPFD_CLOEXEC, 0);
  if (lane.socket < 0) return systemProblem();
  // A router may drop only this connection, which the channels to the same peer would not detect.
  setOption(lane.socket, SOL_SOCKET, SO_KEEPALIVE, 1);
  setOption(lane.socket, IPPROTO_TCP, TCP_KEEPIDLE, PROBE_SECONDS);
  setOption(lane.socket, IPPROTO_TCP, TCP_KEEPINTVL, PROBE_SECONDS);
  setOption(lane.socket, IPPROTO_TCP, TCP_KEEPCNT, PROBES);
  setOption(lane.socket, IPPROTO_TCP, TCP_NODELAY, 1);
  lanes_.push_back(std::move(lane));
  return {};
}

std::vector<LaneSum::Traffic> LaneSum::traffic() const {
  std::vector<Traffic> all;
  for (const Lane& lane : lanes_) {
    TcpInfo info{};
    socklen_t length = sizeof info;
    // Without the byte counters, a slow connection could not be told from a stalled one. TCP's keepalive is then the only deadline.
    if (getsockopt(lane.socket, IPPROTO_TCP, TCP_INFO, &info, &length) != 0 || length < sizeof info) info = {};
    all.push_back({lane.peer, lane.sends ? info.bytesAcked : info.bytesReceived, lane.sends && info.retransmits > 0});
  }
  return all;
}

Problem LaneSum::plan(std::vector<LaneSlice> slices) {
  // The background thread reads the plans.
  if (duty_.load() == working) return "a plan cannot be added while an allreduce is in progress";
  std::sort(slices.begin(), slices.end(), [](const LaneSlice& a, const LaneSlice& b) { return std::tie(a.start, a.end) < std::tie(b.start, b.end); });
  std::vector<Flow> flows;
  uint64_t last = 0;
  for (const LaneSlice& slice : slices) {
    if (slice.start < last || slice.end < slice.start || slice.end > floats_) return "an allreduce slice lies outside the array or overlaps another slice";
    last = slice.end;
    uint64_t earliest = 0;
    for (const LaneAction& action : slice.actions) {
      if (laneOf(action) == nullptr) return "there is no connection in the required direction with rank " + std::to_string(action.peer);
      if (action.step < earliest) return "the steps of a slice are out of order";
      earliest = uint64_t{action.step} + (action.kind != LaneAction::send);
      if (slice.start < slice.end) flows.push_back({action, slice.start, slice.end, &action == slice.actions.data()});
    }
  }
  plans_.push_back(std::move(flows));
  return {};
}

Problem LaneSum::begin(size_t plan) {
  if (duty_.load() != nothing || plan >= plans_.size()) return "an allreduce cannot start in the current state";
  if (call_ < 0) call_ = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  if (call_ < 0) return systemProblem();
  if (!thread_.joinable()) thread_ = std::thread([this] { work(); });
  plan_ = plan;
  duty_.store(working);
  eventfd_write(call_, 1);
  return {};
}

void LaneSum::work() {
  for (Duty duty; (duty = duty_.load()) != ending;) {
    if (duty != working) await(-1);
    else if (run()) {
      for (Lane& lane : lanes_) lane.waits = false;
      Outcome outcome = std::move(outcome_);
      if (duty_.compare_exchange_strong(duty, outcome.problem.empty() ? nothing : broken)) done_(std::move(outcome));
    }
  }
}

bool LaneSum::run() {
  outcome_ = {};
  for (Flow& flow : plans_[plan_]) {
    flow.done = 0;
    laneOf(flow.action)->flows.push_back(&flow);
  }
  for (Lane& lane : lanes_) lane.look();
  while (duty_.load() == working) {
    bool moved = false, left = false, waits = false;
    for (Lane& lane : lanes_) {
      moved |= lane.sends ? send(lane) : receive(lane);
      if (!outcome_.problem.empty()) return true;
      left |= lane.head != nullptr || (lane.sends && lane.from < lane.to);
      waits |= lane.waits;
    }
    if (!left) return true;
    if (waits || !moved) await(moved ? 0 : -1);
  }
  return false;
}

bool LaneSum::send(Lane& lane) {
  bool moved = false;
  if (lane.from == lane.to) lane.from = lane.to = 0;
  while (lane.head != nullptr && lane.head->ready()) {
    const size_t bytes = lane.head->bytes();
    if (lane.to + bytes + lane.tag() > lane.memory.size() * sizeof(float)) break;
    const auto* text = reinterpret_cast<const uint8_t*>(floats() + lane.head->at());
    if (!lane.cipher) std::memcpy(lane.data() + lane.to, text, bytes);
    else if (!lane.cipher->seal(text, bytes, lane.data() + lane.to)) return fail(lane, "OpenSSL failed to encrypt a message");
    lane.to += bytes + lane.tag();
    lane.pass();
    moved = true;
  }
  if (lane.from == lane.to || lane.waits) return moved;
  const ssize_t written = ::send(lane.socket, lane.data() + lane.from, lane.to - lane.from, MSG_DONTWAIT | MSG_NOSIGNAL);
  if (written < 0 && !wouldBlock()) return fail(lane, systemProblem());
  if (written > 0) {
    lane.from += static_cast<size_t>(written);
    outcome_.sent += static_cast<uint64_t>(written);
  }
  lane.waits = lane.from < lane.to;
  return moved || written > 0;
}

bool LaneSum::receive(Lane& lane) {
  if (lane.head == nullptr) return false;
  bool moved = false;
  auto whole = [&] { return lane.to - lane.from >= lane.head->bytes() + lane.tag(); };
  if (!whole() && !lane.waits) {
    // Move the incomplete message to the start of the buffer, so that the following messages fit completely.
    std::memmove(lane.data(), lane.data() + lane.from, lane.to - lane.from);
    lane.to -= lane.from;
    lane.from = 0;
    const size_t room = lane.memory.size() * sizeof(float) - lane.to;
    const ssize_t came = recv(lane.socket, lane.data() + lane.to, room, MSG_DONTWAIT);
    if (came == 0) return fail(lane, "the other end has closed the connection");
    if (came < 0 && !wouldBlock()) return fail(lane, systemProblem());
    moved = came > 0;
    if (moved) lane.to += static_cast<size_t>(came);
    lane.waits = !moved || static_cast<size_t>(came) < room;
  }
  while (lane.head != nullptr && whole() && lane.head->ready()) {
    const size_t bytes = lane.head->bytes();
    const bool adds = lane.head->action.kind == LaneAction::reduce;
    float* own = floats() + lane.head->at();
    uint8_t* message = lane.data() + lane.from;
    uint8_t* text = adds ? message : reinterpret_cast<uint8_t*>(own);
    if (lane.cipher && !lane.cipher->open(message, bytes, text)) return fail(lane, "a message was not encrypted with the key of this data connection");
    if (adds) kernels_.add(own, reinterpret_cast<const float*>(text), bytes / sizeof(float));
    else if (!lane.cipher) std::memcpy(text, message, bytes);
    lane.from += bytes + lane.tag();
    lane.pass();
    moved = true;
  }
  // Any further data belongs to the next allreduce.
  if (lane.head == nullptr) lane.waits = false;
  return moved;
}

void LaneSum::await(int timeout) {
  std::vector<pollfd> waiting{{call_, POLLIN, 0}};
  const bool works = duty_.load() == working;
  for (size_t i = 0; works && i < lanes_.size(); i++) {
    const Lane& lane = lanes_[i];
    waiting.push_back({lane.waits ? lane.socket : -1, static_cast<short>(lane.sends ? POLLOUT : POLLIN), 0});
  }
  if (poll(waiting.data(), waiting.size(), timeout) <= 0) return;
  eventfd_t calls;
  if (waiting[0].revents != 0) eventfd_read(call_, &calls);
  for (size_t i = 1; i < waiting.size(); i++) if (waiting[i].revents != 0) lanes_[i - 1].waits = false;
}

bool LaneSum::fail(const Lane& lane, Problem problem) {
  outcome_.problem = std::move(problem);
  outcome_.peer = lane.peer;
  return false;
}

void LaneSum::stop() {
  duty_.store(ending);
  if (thread_.joinable()) {
    eventfd_write(call_, 1);
    thread_.join();
  }
}

}  // namespace gradmesh
#endif
