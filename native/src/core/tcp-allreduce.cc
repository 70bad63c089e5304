#if defined(__linux__)
#include "tcp-allreduce.h"

#include <fcntl.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <cmath>
#include <cstring>
#include <set>
#include <system_error>
#include <tuple>

#include "exponents.h"

namespace gradmesh {

namespace {

/** The number of pieces by which a step runs ahead of the next step. This much data can be in flight before a rank waits for another. */
constexpr uint64_t LEAD = 32;
/** A message of float16 begins with a power of two, by which its largest magnitude gets this exponent. */
constexpr int FP16_EXPONENT = 14, LEAST_EXPONENT = -126;
/** A slice that has had no zeros or empty bits in some allreduces in a row is searched only at an interval, in case that changes. */
constexpr uint32_t MAX_MISSES = 8, SEARCH_INTERVAL = 128;
/** Zeros hardly fill a pipe. It is flushed after this many values, so that the peer does not wait until a whole table has been searched. */
constexpr uint64_t MAX_UNFLUSHED_FLOATS = LEAD * PIECE_FLOATS;

using Clock = std::chrono::steady_clock;

double msSince(Clock::time_point start) { return std::chrono::duration<double, std::milli>(Clock::now() - start).count(); }

Problem systemProblem() { return std::generic_category().message(errno); }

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

size_t TcpAllreduce::Flow::values() const { return std::min(pieceFloats, end - at()); }

Message TcpAllreduce::Flow::message() const {
  if (codec == Codec::none) return {values() * sizeof(float), sizeof(float)};
  // The padding aligns the floats of the next message.
  const size_t bytes = (values() + 1) / 2 * sizeof(float);
  return codec == Codec::bf16 ? Message{bytes, 2} : Message{sizeof(float) + bytes, 0};
}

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
  if (call_ >= 0) ::close(call_);
  own_->release(own_);
}

TcpAllreduce::Connection* TcpAllreduce::connectionOf(const TcpAction& action) {
  for (Connection& connection : connections_) if (connection.peer == action.peer && connection.sends == (action.kind == TcpAction::send))
    return &connection;
  return nullptr;
}

Problem TcpAllreduce::checkAttachable(uint32_t peer, bool sends) {
  if (duty_.load() != nothing || thread_.joinable()) return "connections must be attached before the first allreduce";
  if (connectionOf({sends ? TcpAction::send : TcpAction::place, peer, 0}) != nullptr)
    return "a connection to this rank in this direction is already attached";
  return {};
}

Problem TcpAllreduce::attach(uint32_t peer, bool sends, int socket, std::unique_ptr<Aead> cipher, Framing framing) {
  if (Problem problem = checkAttachable(peer, sends); !problem.empty()) return problem;
  const int duplicate = fcntl(socket, F_DUPFD_CLOEXEC, 0);
  if (duplicate < 0) return systemProblem();
  connections_.push_back({peer, sends, true, framing, createSocketPipe(duplicate, sends, std::move(cipher), framing), {}});
  return {};
}

Problem TcpAllreduce::attach(uint32_t peer, const std::shared_ptr<Rings>& rings, Framing framing) {
  if (std::min(rings->outBytes, rings->inBytes) < 2 * BATCH_BYTES) return "the rings are too small";
  for (const bool sends : {true, false}) {
    if (Problem problem = checkAttachable(peer, sends); !problem.empty()) return problem;
    connections_.push_back({peer, sends, false, framing, createRingPipe(rings, sends, framing), {}});
  }
  return {};
}

std::vector<TcpAllreduce::Traffic> TcpAllreduce::traffic() const {
  std::vector<Traffic> all;
  for (const Connection& connection : connections_) all.push_back({connection.pipe->traffic(), connection.peer});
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
    if (slice.pieceFloats == 0 || slice.pieceFloats > MAX_PIECE_FLOATS) return "the pieces of a slice are empty or too long";
    if (countOf(slice, slice.codec == Codec::none ? TcpAction::collect : TcpAction::reduce) > 0)
      return "float32 is summed with reduce, and 16 bits with collect";
    if (slice.codec != Codec::none && slice.pieceFloats > zeros_.size()) {
      packed_.resize(2 * slice.pieceFloats + 2 * sizeof(float));
      scaled_.resize(slice.pieceFloats);
      zeros_.resize(slice.pieceFloats);
    }
    scratch_.resize(std::max<size_t>(scratch_.size(), (slice.pieceFloats + 1) * sizeof(float)));
    const size_t terms = countOf(slice, TcpAction::collect);
    if (terms > 0) {
      const size_t depth = depthOf(slice, terms);
      if (depth == 0) return "the order of a slice does not fit the terms that it collects";
      partialSums_.resize(std::max<size_t>(partialSums_.size(), (depth - 1) * slice.pieceFloats));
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
      const bool rounds = terms > 0 && index + 1 == slice.actions.size();
      flows.push_back({action, slice.start, slice.end, index == 0 || collects, rounds, slice.codec, slice.pieceFloats, index, {}});
      if (index == 0) flows.back().order = slice.order;
    }
  }
  plans_.push_back(std::move(flows));
  return {};
}

Problem TcpAllreduce::begin(size_t plan, bool isLinkSlow) {
  if (duty_.load() != nothing || plan >= plans_.size()) return "an allreduce cannot start in the current state";
  if (call_ < 0) call_ = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  if (call_ < 0) return systemProblem();
  if (!thread_.joinable()) thread_ = std::thread([this] { work(); });
  plan_ = plan;
  isLinkSlow_ = isLinkSlow;
  duty_.store(working);
  eventfd_write(call_, 1);
  return {};
}

void TcpAllreduce::work() {
  for (Duty duty; (duty = duty_.load()) != ending;) {
    const auto began = Clock::now();
    if (duty != working) await(-1);
    else if (run()) {
      outcome_.ms = msSince(began);
      Outcome outcome = std::move(outcome_);
      if (duty_.compare_exchange_strong(duty, outcome.problem.empty() ? nothing : broken)) done_(std::move(outcome));
    }
  }
}

bool TcpAllreduce::run() {
  outcome_ = {};
  for (Flow& flow : plans_[plan_]) {
    flow.done = 0;
    flow.misses[isLinkSlow_]++;
    connectionOf(flow.action)->flows.push_back(&flow);
  }
  for (Connection& connection : connections_) connection.look();
  while (duty_.load() == working) {
    bool moved = false, left = false, waits = false;
    for (Connection& connection : connections_) {
      moved |= connection.sends ? send(connection) : receive(connection);
      // After a failure, a partial sum must not be sent on as a whole one.
      if (!outcome_.problem.empty()) return true;
      moved |= connection.pipe->flush();
    }
    for (const Connection& connection : connections_) {
      if (!connection.pipe->problem.empty()) {
        fail(connection, connection.pipe->problem);
        return true;
      }
      left |= connection.hasWork();
      waits |= connection.hasWork() && connection.pipe->awaited().fd >= 0;
    }
    if (!left) return true;
    const auto began = Clock::now();
    if (waits || !moved) await(moved ? 0 : -1);
    if (!moved) outcome_.waitedMs += msSince(began);
  }
  return false;
}

bool TcpAllreduce::send(Connection& connection) {
  uint64_t values = 0;
  for (; connection.head != nullptr && connection.head->ready() && values < MAX_UNFLUSHED_FLOATS; connection.pass()) {
    const Flow& flow = *connection.head;
    const Message message = flow.message();
    uint8_t* text = connection.pipe->reserve(message);
    if (text == nullptr) break;
    float* own = floats() + flow.at();
    if (flow.codec == Codec::none) text = reinterpret_cast<uint8_t*>(own);
    else encode(flow, text);
    if (flow.rounds) decode(flow.codec, text, own, flow.values());
    outcome_.sent += connection.pipe->write(message, shorten(connection, text));
    values += flow.values();
  }
  return values > 0;
}

ByteView TcpAllreduce::shorten(Connection& connection, const uint8_t* text) {
  const auto [size, width] = connection.head->message();
  if (connection.framing == Framing::packed) {
    uint32_t& misses = connection.head->misses[isLinkSlow_];
    const bool searches = misses <= MAX_MISSES || misses % SEARCH_INTERVAL == 0;
    const Packer::Packed packed = packer_.pack({text, size}, width, {searches, isLinkSlow_ && connection.isSocket});
    if (packed.hasFound) misses = 0;
    return packed.bytes;
  }
  if (connection.framing == Framing::fixed || !isLinkSlow_ || width == 0) return {text, size};
  const size_t coded = encodeExponents(text, size, width, scratch_.data());
  return {coded < size ? scratch_.data() : text, coded};
}

const uint8_t* TcpAllreduce::read(Connection& connection, uint8_t* into) {
  const auto [size, width] = connection.head->message();
  const ByteView text = connection.pipe->read({size, width}, into);
  if (text.data == nullptr || text.size == size) return text.data;
  if (into == nullptr) into = scratch_.data();
  const bool isRestored = connection.framing == Framing::packed ? packer_.unpack(text, width, into, size)
                                                                : width > 0 && decodeExponents(text.data, text.size, width, into, size);
  if (isRestored && text.size % 4 == 0) return into;
  connection.pipe->problem = "a message is too short";
  return nullptr;
}

bool TcpAllreduce::receive(Connection& connection) {
  // Any further data belongs to the next allreduce.
  if (connection.head == nullptr) return false;
  bool moved = connection.pipe->fetch(connection.head->message());
  while (connection.hasMessage() && connection.head->ready() && apply(connection)) moved = true;
  return moved;
}

bool TcpAllreduce::apply(Connection& connection) {
  const Flow& flow = *connection.head;
  float* own = floats() + flow.at();
  if (flow.action.kind == TcpAction::collect) return collect(&flow - flow.term);
  if (flow.action.kind == TcpAction::place) return take(connection, own);
  const uint8_t* term = read(connection, nullptr);
  if (term == nullptr) return fail(connection, connection.pipe->problem);
  kernels_.add(own, reinterpret_cast<const float*>(term), flow.values());
  connection.pass();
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
  // This rank's term is rounded like the others, so that the sum does not depend on who computes it.
  encode(*terms, packed_.data());
  const auto partialSum = [&](size_t depth) { return depth == 0 ? own : &partialSums_[(depth - 1) * count]; };
  size_t depth = 0;
  for (const int32_t item : terms->order) {
    if (item < 0) {
      depth--;
      kernels_.add(partialSum(depth - 1), partialSum(depth), count);
    } else if (static_cast<size_t>(item) == ownTerm) decode(terms->codec, packed_.data(), partialSum(depth++), count);
    else if (!take(*connectionOf(terms[item].action), partialSum(depth++))) return false;
  }
  return true;
}

bool TcpAllreduce::take(Connection& connection, float* into) {
  const Flow& flow = *connection.head;
  const bool isPlain = flow.codec == Codec::none;
  const uint8_t* message = read(connection, isPlain ? reinterpret_cast<uint8_t*>(into) : nullptr);
  if (message == nullptr) return fail(connection, connection.pipe->problem);
  if (!isPlain && !decode(flow.codec, message, into, flow.values())) return fail(connection, "a message of float16 has an invalid scale");
  connection.pass();
  return true;
}

void TcpAllreduce::encode(const Flow& flow, uint8_t* message) {
  const float* values = floats() + flow.at();
  const size_t count = flow.values();
  std::memset(message + flow.message().bytes - 2, 0, 2);
  if (flow.codec == Codec::bf16) return kernels_.packBfloat(values, message, count);
  const float most = kernels_.maxAbs(values, count);
  const int power = most > 0 && std::isfinite(most) ? std::max(LEAST_EXPONENT, std::ilogb(most) - FP16_EXPONENT) : 0;
  const float unit = std::ldexp(1.0f, power);
  std::memcpy(message, &unit, sizeof unit);
  kernels_.copy(scaled_.data(), values, count, false);
  kernels_.scale(scaled_.data(), 1 / unit, count);
  kernels_.packHalf(scaled_.data(), message + sizeof unit, count);
}

bool TcpAllreduce::decode(Codec codec, const uint8_t* message, float* into, size_t count) {
  if (codec == Codec::bf16) kernels_.unpackBfloat(message, into, count);
  else {
    float unit;
    std::memcpy(&unit, message, sizeof unit);
    if (!(unit > 0 && std::isfinite(unit))) return false;
    kernels_.unpackHalf(message + sizeof unit, into, count);
    kernels_.scale(into, unit, count);
  }
  // The sum over channels adds its values to zeros, which drops the sign of -0.
  kernels_.add(into, zeros_.data(), count);
  return true;
}

void TcpAllreduce::await(int timeout) {
  std::vector<pollfd> waiting{{call_, POLLIN, 0}};
  const bool works = duty_.load() == working;
  for (size_t i = 0; works && i < connections_.size(); i++)
    waiting.push_back(connections_[i].hasWork() ? connections_[i].pipe->awaited() : pollfd{-1, 0, 0});
  if (poll(waiting.data(), waiting.size(), timeout) <= 0) return;
  eventfd_t calls;
  if (waiting[0].revents != 0) eventfd_read(call_, &calls);
  for (size_t i = 1; i < waiting.size(); i++) if (waiting[i].revents != 0) connections_[i - 1].pipe->onReady();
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
