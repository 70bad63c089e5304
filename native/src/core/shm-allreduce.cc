#if defined(__linux__)
#include "shm-allreduce.h"

#include <sched.h>
#include <unistd.h>

#include <algorithm>
#include <cstring>

namespace gradmesh {

namespace {

/** The number of floats that are reduced at a time. It is small enough to keep the temporaries in the L1 cache. */
constexpr uint64_t BLOCK = 4 * 1024;
/** The number of chunks that are copied from one rank between two reads of the clock. */
constexpr uint64_t TAKEN_AT_ONCE = 8;
constexpr uint32_t NOTHING = 0, WORKING = 1, ENDING = 2;
/**
 * Above this many floats, results are copied from other ranks with non-temporal stores. Ordinary stores would first have to fetch each
 * cache line from the cores that have just read it.
 */
constexpr uint64_t UNCACHED = 1024 * 1024;
/**
 * How long a rank polls without progress before it sleeps. A rank that sleeps arrives late for the next allreduce, which then makes the
 * others sleep.
 */
constexpr std::chrono::microseconds POLL_TIMEOUT{2000};
/**
 * The same where ranks outnumber the cores. The scheduler takes a polling rank for a busy one and leaves it on its core, whereas it can move
 * a rank that wakes up to the core whose cache holds the data.
 */
constexpr std::chrono::microseconds CROWDED_POLL_TIMEOUT{40};
/** After this time, a polling rank yields its core, because the rank that it waits for may be scheduled on the same core. */
constexpr std::chrono::microseconds SPIN{5};
/** The maximum time that the calling thread works on an allreduce. */
constexpr std::chrono::microseconds AT_ONCE{2000};
/** How long the background thread works before it checks whether it should exit. */
constexpr std::chrono::microseconds AT_A_TIME{200};
/** The maximum duration of one sleep. A notification ends it earlier. */
constexpr int NAP_MS = 1000;

/** Encodes a rank and a value of its change counter for `sleepsOn`. The result is never 0. */
uint64_t napOn(uint32_t rank, uint32_t word) { return (uint64_t{rank} + 1) << 32 | word; }

uint64_t chunksOf(uint64_t floats) { return (floats + CHUNK_FLOATS - 1) / CHUNK_FLOATS; }

void relax() {
#if defined(__x86_64__)
  __builtin_ia32_pause();
#elif defined(__aarch64__)
  asm volatile("yield");
#endif
}

}  // namespace

static_assert(sizeof(ProgressBoard) <= BOARD_BYTES, "layout");

ShmAllreduce::ShmAllreduce(const Kernels& kernels, GradmeshArena* own, uint64_t floats, uint32_t rank, uint32_t world,
                 std::function<void(Outcome)> done)
    : kernels_(kernels), own_(own), floats_(floats), rank_(rank), world_(world), crowded_(std::thread::hardware_concurrency() < world),
      small_(floats <= SMALL_FLOATS), peers_(world), done_(std::move(done)) {
  own_->retain(own_);
}

ShmAllreduce::~ShmAllreduce() {
  stop();
  for (Peer& peer : peers_) if (peer.arena != nullptr) peer.arena->release(peer.arena);
  own_->release(own_);
}

Problem ShmAllreduce::create(const uint8_t* token) {
  if (world_ < 2 || world_ > MAX_RANKS || rank_ >= world_) return "an allreduce needs 2 to " + std::to_string(MAX_RANKS) + " ranks";
  if (floats_ > own_->bytes / sizeof(float)) return "the arena is smaller than the array to reduce";
  return createSealed(SHARED_BYTES, token, &descriptor_, &board_);
}

Problem ShmAllreduce::attach(uint32_t rank, int pid, int descriptor, const uint8_t* token, int arena, uint64_t arenaBytes,
                        const std::string& arenaId) {
  if (rank >= world_ || rank == rank_ || peers_[rank].board) return "the rank is invalid or already attached";
  if (floats_ > arenaBytes / sizeof(float)) return "the peer's arena is smaller than the array to reduce";
  Peer& peer = peers_[rank];
  Problem problem = attachSealed(pid, descriptor, SHARED_BYTES, token, &peer.board);
  if (!problem.empty()) return problem;
  const std::string path = "/proc/" + std::to_string(pid) + "/fd/" + std::to_string(arena);
  problem = open(path, arenaBytes, arenaId, false, &peer.arena);
  if (problem.empty()) closeDescriptor(peer.arena);
  else peer.board.reset();
  return problem;
}

bool ShmAllreduce::complete() const {
  for (uint32_t r = 0; r < world_; r++) if (r != rank_ && !peers_[r].board) return false;
  return true;
}

Problem ShmAllreduce::plan(std::vector<ShmSlice> slices) {
  // The background thread reads the plans.
  if (busy()) return "a plan cannot be added while an allreduce is in progress";
  std::sort(slices.begin(), slices.end(), [](const ShmSlice& a, const ShmSlice& b) { return a.start < b.start; });
  Plan plan;
  plan.parts.resize(world_);
  plan.chunks.resize(world_);
  uint64_t last = 0;
  for (const ShmSlice& slice : slices) {
    if (slice.owner >= world_ || slice.start < last || slice.end < slice.start || slice.end > floats_)
      return "an allreduce slice lies outside the array or overlaps another slice";
    last = slice.end;
    plan.work += slice.end - slice.start;
    Part part{slice.start, slice.end, plan.chunks[slice.owner], {}};
    plan.chunks[slice.owner] += chunksOf(slice.end - slice.start);
    // This is the expression's operand stack. A temporary is reused as soon as it has been read.
    std::vector<uint32_t> stack, spare;
    uint32_t temporaries = 0;
    for (const int32_t item : slice.order) {
      if (item >= 0 && static_cast<uint32_t>(item) < world_) {
        stack.push_back(static_cast<uint32_t>(item));
        continue;
      }
      if (item != ShmSlice::ADD || stack.size() < 2) return "the order of an allreduce slice is not a valid expression";
      const uint32_t right = stack.back(), left = stack[stack.size() - 2];
      stack.resize(stack.size() - 2);
      for (const uint32_t operand : {left, right}) if (operand >= world_) spare.push_back(operand);
      if (spare.empty()) spare.push_back(world_ + temporaries++);
      part.steps.push_back({left, right, spare.back(), false});
      stack.push_back(spare.back());
      spare.pop_back();
    }
    if (stack.size() != 1) return "the order of an allreduce slice is not a valid expression";
    if (!part.steps.empty()) part.steps.back().into = slice.owner;
    else if (stack[0] != slice.owner) part.steps.push_back({stack[0], stack[0], slice.owner, true});
    if (slice.owner == rank_ || small_) while (temporaries_.size() < temporaries) temporaries_.emplace_back(BLOCK);
    plan.parts[slice.owner].push_back(std::move(part));
  }
  plans_.push_back(std::move(plan));
  return {};
}

ShmAllreduce::Outcome ShmAllreduce::begin(size_t plan) {
  plan_ = &plans_[plan];
  round_++;
  arrivedAll_ = finished_ = false;
  ownDone_ = 0;
  for (Peer& peer : peers_) peer.taken = 0;
  if (small_) std::memcpy(copyIn(board_), own_->address, floats_ * sizeof(float));
  board()->arrived.store(round_);
  notify();
  moved_ = Clock::now();
  if (plan_->work <= INLINE_FLOATS) {
    const Progress progress = advanceUntil(moved_ + AT_ONCE);
    if (progress == Progress::whole || progress == Progress::gone) {
      end(progress);
      return progress == Progress::whole ? Outcome::whole : Outcome::gone;
    }
  }
  if (!thread_.joinable()) thread_ = std::thread([this] { work(); });
  duty_.store(WORKING);
  wakeAll(&duty_);
  return Outcome::working;
}

/**
 * Ends a round. The next round's counters continue from this round's. An aborted round is the last one, and is announced because other
 * ranks may be waiting for this rank's part of it.
 */
void ShmAllreduce::end(Progress progress) {
  ownBefore_ += plan_->chunks[rank_];
  for (uint32_t r = 0; r < world_; r++) peers_[r].before += plan_->chunks[r];
  if (progress == Progress::whole) {
    board()->whole.store(round_);
    return;
  }
  board()->gone.store(1);
  notify();
}

ShmAllreduce::Progress ShmAllreduce::waitFor(uint32_t rank, uint32_t seen) {
  if (board(rank)->gone.load() != 0) return Progress::gone;
  waitsFor_ = rank;
  seen_ = seen;
  return Progress::waits;
}

ShmAllreduce::Progress ShmAllreduce::advance() {
  if (!arrivedAll_) {
    for (uint32_t r = 0; r < world_; r++) {
      if (r == rank_) continue;
      const uint32_t seen = board(r)->word.load();
      if (board(r)->arrived.load() < round_) return waitFor(r, seen);
    }
    arrivedAll_ = true;
  }
  if (small_) return addUpAll();
  if (ownDone_ < plan_->chunks[rank_]) {
    const std::vector<Part>& parts = plan_->parts[rank_];
    // Find the last part that starts at or before the chunk.
    auto next = std::upper_bound(parts.begin(), parts.end(), ownDone_, [](uint64_t chunk, const Part& p) { return chunk < p.firstChunk; });
    const Part& part = *(next - 1);
    reduce(part, ownDone_ - part.firstChunk);
    ownDone_++;
    board()->reduced.store(ownBefore_ + ownDone_);
    notify();
    return Progress::made;
  }
  // Gathering starts only after this rank's own chunks are done. Overwriting cache lines that another core has just read makes the
  // allreduce up to twice as slow.
  const Progress progress = gather();
  return progress == Progress::whole ? finish() : progress;
}

/**
 * Computes a small allreduce entirely on this rank, from the copies. This round's copies are not overwritten until two rounds later, when
 * every rank has started the next round.
 */
ShmAllreduce::Progress ShmAllreduce::addUpAll() {
  for (uint32_t r = 0; r < world_; r++) {
    for (const Part& part : plan_->parts[r]) {
      const uint64_t chunks = chunksOf(part.end - part.start);
      for (uint64_t chunk = 0; chunk < chunks; chunk++) {
        if (part.steps.empty()) take(r, part, chunk);
        else reduce(part, chunk);
      }
    }
  }
  return Progress::whole;
}

/** Copies the next few chunks that each of the other ranks has reduced. */
ShmAllreduce::Progress ShmAllreduce::gather() {
  Progress result = Progress::whole;
  bool made = false;
  for (uint32_t r = 0; r < world_; r++) {
    Peer& peer = peers_[r];
    if (r == rank_ || peer.taken == plan_->chunks[r]) continue;
    const uint32_t seen = board(r)->word.load();
    const uint64_t there = std::min({board(r)->reduced.load() - peer.before, plan_->chunks[r], peer.taken + TAKEN_AT_ONCE});
    for (const Part& part : plan_->parts[r]) {
      const uint64_t end = std::min(there, part.firstChunk + chunksOf(part.end - part.start));
      for (; peer.taken >= part.firstChunk && peer.taken < end; peer.taken++, made = true) take(r, part, peer.taken - part.firstChunk);
    }
    if (peer.taken < plan_->chunks[r] && result == Progress::whole) result = waitFor(r, seen);
  }
  return made ? Progress::made : result;
}

/** Once this rank has its whole result, waits until no other rank needs its data. */
ShmAllreduce::Progress ShmAllreduce::finish() {
  if (!finished_) {
    finished_ = true;
    board()->finished.store(round_);
    notify();
  }
  for (uint32_t r = 0; r < world_; r++) {
    if (r == rank_) continue;
    const uint32_t seen = board(r)->word.load();
    if (board(r)->finished.load() < round_) return waitFor(r, seen);
  }
  // A rank that aborted may have changed its data while this rank read it, unless it had already seen every rank finish.
  std::atomic_thread_fence(std::memory_order_acquire);
  for (uint32_t r = 0; r < world_; r++) {
    if (r != rank_ && board(r)->gone.load() != 0 && board(r)->whole.load() < round_) return Progress::gone;
  }
  return Progress::whole;
}

ShmAllreduce::Progress ShmAllreduce::advanceUntil(Clock::time_point limit) {
  for (;;) {
    const Progress progress = advance();
    if (progress == Progress::whole || progress == Progress::gone) return progress;
    const auto now = Clock::now();
    if (progress == Progress::made) moved_ = now;
    else if (now - moved_ > (crowded_ ? CROWDED_POLL_TIMEOUT : POLL_TIMEOUT)) return Progress::waits;
    else if (crowded_ || now - moved_ > SPIN) sched_yield();
    else for (int i = 0; i < 8; i++) relax();
    if (now > limit) return Progress::made;
  }
}

float* ShmAllreduce::copyIn(const SharedSealed& board) const {
  return reinterpret_cast<float*>(board->base + BOARD_BYTES) + (round_ & 1) * SMALL_FLOATS;
}

const float* ShmAllreduce::floatsOf(uint32_t rank) const {
  if (small_) return copyIn(rank == rank_ ? board_ : peers_[rank].board);
  return reinterpret_cast<const float*>(rank == rank_ ? own_->address : peers_[rank].arena->address);
}

void ShmAllreduce::reduce(const Part& part, uint64_t chunk) {
  auto* own = reinterpret_cast<float*>(own_->address);
  const uint64_t from = part.start + chunk * CHUNK_FLOATS, to = std::min(from + CHUNK_FLOATS, part.end);
  for (uint64_t at = from; at < to; at += BLOCK) {
    const uint64_t n = std::min(BLOCK, to - at);
    auto read = [&](uint32_t operand) { return operand < world_ ? floatsOf(operand) + at : temporaries_[operand - world_].data(); };
    for (const Step& step : part.steps) {
      float* into = step.into < world_ ? own + at : temporaries_[step.into - world_].data();
      if (step.copies) std::memcpy(into, read(step.left), n * sizeof(float));
      else kernels_.sum(into, read(step.left), read(step.right), n);
    }
  }
}

void ShmAllreduce::take(uint32_t from, const Part& part, uint64_t chunk) {
  const uint64_t start = part.start + chunk * CHUNK_FLOATS, end = std::min(start + CHUNK_FLOATS, part.end);
  kernels_.copy(reinterpret_cast<float*>(own_->address) + start, floatsOf(from) + start, end - start, floats_ > UNCACHED);
}

void ShmAllreduce::notify() {
  const uint32_t before = board()->word.fetch_add(1);
  for (uint32_t r = 0; r < world_; r++) {
    // Wake a rank only for the exact change that it waits for. A wake-up costs as much as reducing a chunk, and several more changes happen
    // before the rank is running.
    if (r == rank_ || !peers_[r].board || board(r)->sleepsOn.load() != napOn(rank_, before)) continue;
    wakeAll(&board()->word);
    return;
  }
}

void ShmAllreduce::work() {
  while (duty_.load() != ENDING) {
    if (duty_.load() == NOTHING) {
      sleepOn(&duty_, NOTHING, -1);
      continue;
    }
    const Progress progress = advanceUntil(Clock::now() + AT_A_TIME);
    if (progress == Progress::waits) sleep();
    if (progress != Progress::whole && progress != Progress::gone) continue;
    end(progress);
    uint32_t working = WORKING;
    if (duty_.compare_exchange_strong(working, NOTHING)) done_(progress == Progress::whole ? Outcome::whole : Outcome::gone);
  }
  left_.store(true);
}

void ShmAllreduce::sleep() {
  // Publish this before reading the counter again, so that a rank that changes the counter later knows that it must wake this one.
  board()->sleepsOn.store(napOn(waitsFor_, seen_));
  if (board(waitsFor_)->word.load() == seen_ && duty_.load() == WORKING) sleepOn(&board(waitsFor_)->word, seen_, NAP_MS);
  board()->sleepsOn.store(0);
  moved_ = Clock::now();
}

void ShmAllreduce::stop() {
  if (!board_) return;
  board()->gone.store(1);
  notify();
  if (thread_.joinable()) {
    duty_.store(ENDING);
    // Repeat the wake-up, because one that arrives just before the thread sleeps is lost.
    while (!left_.load()) {
      wakeAll(&duty_);
      for (const Peer& peer : peers_) if (peer.board) wakeAll(&reinterpret_cast<ProgressBoard*>(peer.board->base)->word);
      std::this_thread::yield();
    }
    thread_.join();
  }
  // Order all later writes to the arena after the flag that marks its contents as invalid.
  std::atomic_thread_fence(std::memory_order_seq_cst);
  if (descriptor_ >= 0) ::close(descriptor_);
  descriptor_ = -1;
  board_.reset();
}

}  // namespace gradmesh
#endif
