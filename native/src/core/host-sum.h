#pragma once
// Sums over the arenas of several processes of one host: every rank reads the others' memory, mapped for reading only, and writes to its
// own alone. Nothing is copied but what a rank takes of the sums that others made.
#if defined(__linux__)
#include <atomic>
#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <string>
#include <thread>
#include <vector>

#include "../sealed.h"
#include "kernels.h"
#include "mapping.h"

namespace gradmesh {

/** Most ranks of one sum. */
constexpr uint32_t MOST_RANKS = 256;
/** Floats that a rank adds up, and others may then take, at a time. */
constexpr uint64_t SUM_CHUNK = 16 * 1024;
/** Arrays of so many floats are shown to others as copies: they are so short that waiting costs more than copying and adding up all of them. */
constexpr uint64_t SUM_SMALL = 8 * 1024;
/** Sums of so many floats, a few milliseconds of work, are tried by the caller's own thread first. */
constexpr uint64_t SUM_AT_ONCE = 4 * 1024 * 1024;

/**
 * A slice that one rank adds up. `order` is the sum as a reverse Polish term: a rank stands for its floats, ADD adds the two terms before
 * it. The order of additions is the caller's, and with it the bits.
 */
struct SumSlice {
  static constexpr int32_t ADD = -1;
  uint32_t owner;
  /** Floats [start, end) of every rank's array. */
  uint64_t start;
  uint64_t end;
  std::vector<int32_t> order;
};

/** What a rank lets the others see of its way through a sum; memory that it alone writes. */
struct SumBoard {
  SealedHeader sealed;
  /** Counts changes; others sleep on it. */
  alignas(64) std::atomic<uint32_t> word;
  /** The change of whose word it sleeps for, or is about to: others look here whether to wake it. 0 while it is awake. */
  alignas(64) std::atomic<uint64_t> sleepsOn;
  /** The owner gave up: what its array holds from then on belongs to no sum. */
  alignas(64) std::atomic<uint32_t> gone;
  /** Number of the sum to which its floats lie ready. */
  alignas(64) std::atomic<uint64_t> arrived;
  /** Chunks of its own slices that hold the sum, counted over all sums. */
  alignas(64) std::atomic<uint64_t> reduced;
  /** Number of the last sum of which it needs nothing any more from others. */
  alignas(64) std::atomic<uint64_t> finished;
  /** Number of the last sum that all had finished, as it saw. */
  alignas(64) std::atomic<uint64_t> whole;
};
/** Behind the board lie two copies of a small array, of this sum and of the last one, which others may still read. */
constexpr size_t SUM_BOARD_BYTES = 4096;
constexpr size_t SUM_SHARED_BYTES = SUM_BOARD_BYTES + 2 * SUM_SMALL * sizeof(float);

/**
 * One rank's part in the sums of a group. All of it is called by one thread, which may be any. Rounds are numbered by each rank for
 * itself: all make the same sums in the same order.
 */
class HostSum {
 public:
  /** How a round stands. */
  enum class Outcome { working, whole, gone };

  /**
   * @param kernels - whose additions are used
   * @param floats - of the arrays, at the beginning of each rank's arena
   * @param done - called by a thread of its own with how a sum ended that `begin` did not see the end of
   */
  HostSum(const Kernels& kernels, GradmeshArena* own, uint64_t floats, uint32_t rank, uint32_t world, std::function<void(Outcome)> done);
  ~HostSum();

  /** Makes the own board. @returns what went wrong, in words for a user */
  Problem create(const uint8_t* token);
  int descriptor() const { return descriptor_; }

  /** Maps another rank's board and arena. */
  Problem attach(uint32_t rank, int pid, int descriptor, const uint8_t* token, int arena, uint64_t arenaBytes, const std::string& arenaId);

  /** Takes a plan while no sum is under way: slices that cover no float twice. @returns what is wrong. `plans()` - 1 is its number then */
  Problem plan(std::vector<SumSlice> slices);
  size_t plans() const { return plans_.size(); }

  /** Whether every other rank is attached. */
  bool complete() const;

  /**
   * Begins the next sum, once the last one is over: the own floats lie in the arena. Small ones are tried at once, for a bounded time.
   *
   * @returns how it ended; `working` when `done` will be told
   */
  Outcome begin(size_t plan);
  /** Whether a sum is under way. */
  bool busy() const { return duty_.load() == 1; }

  /** Ends everything, for good: when this returns nothing is written to the arena any more, and others take nothing from it for a sum. */
  void stop();

 private:
  struct Step {
    /** Operands: ranks, or temporaries from `world` on. Where `copies`, there is no right one. */
    uint32_t left, right;
    /** A temporary, or the rank itself. */
    uint32_t into;
    bool copies;
  };
  struct Part {
    uint64_t start, end;
    uint64_t firstChunk;
    std::vector<Step> steps;
  };
  struct Plan {
    /** Of each rank, in order. */
    std::vector<std::vector<Part>> parts;
    /** Chunks of each rank. */
    std::vector<uint64_t> chunks;
    /** Floats that this rank adds up or takes. */
    uint64_t work = 0;
  };
  struct Peer {
    SharedSealed board;
    Mapping* arena = nullptr;
    /** Chunks that it had added up before this round, and of this round those taken over. */
    uint64_t before = 0;
    uint64_t taken = 0;
  };

  /** What `advance` came to: something was done, all is done, a rank gave up, or nothing can be done before `waitsFor` moves. */
  enum class Progress { made, whole, gone, waits };
  using Clock = std::chrono::steady_clock;

  Progress advance();
  Progress addUpAll();
  Progress gather();
  Progress finish();
  /** Advances until the sum has ended, nothing has moved for a while (`waits`), or the time is over (`made`). */
  Progress advanceUntil(Clock::time_point limit);
  void reduce(const Part& part, uint64_t chunk);
  void take(uint32_t from, const Part& part, uint64_t chunk);
  const float* floatsOf(uint32_t rank) const;
  /** The copy of a small array for this round. */
  float* copyIn(const SharedSealed& board) const;
  Progress waitFor(uint32_t rank, uint32_t seen);
  void end(Progress progress);
  /** Lets the others see what was stored before. */
  void tell();
  void work();
  void sleep();
  SumBoard* board() const { return reinterpret_cast<SumBoard*>(board_->base); }
  SumBoard* board(uint32_t rank) const { return reinterpret_cast<SumBoard*>(peers_[rank].board->base); }

  const Kernels& kernels_;
  GradmeshArena* const own_;
  const uint64_t floats_;
  const uint32_t rank_;
  const uint32_t world_;
  /** There are more ranks than processors: who waits lets others go first. */
  const bool crowded_;
  const bool small_;
  int descriptor_ = -1;
  SharedSealed board_;
  std::vector<Peer> peers_;
  std::vector<Plan> plans_;
  std::vector<std::vector<float>> temporaries_;

  uint64_t round_ = 0;
  const Plan* plan_ = nullptr;
  bool arrivedAll_ = false;
  bool finished_ = false;
  uint64_t ownBefore_ = 0;
  uint64_t ownDone_ = 0;
  /** What to sleep on: a rank's word, as it was before it was looked at. */
  uint32_t waitsFor_ = 0;
  uint32_t seen_ = 0;
  /** When the sum last got further, or this rank woke. */
  Clock::time_point moved_;

  const std::function<void(Outcome)> done_;
  /** 0: the thread has nothing to do; 1: it works on a round; 2: it is to end. */
  std::atomic<uint32_t> duty_{0};
  std::atomic<bool> left_{false};
  std::thread thread_;
};

}  // namespace gradmesh
#endif
