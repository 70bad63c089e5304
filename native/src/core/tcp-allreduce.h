#pragma once
// Reduce-scatter and all-gather over TCP connections, on one thread. The sender encrypts a piece directly from the arena. The receiver
// decrypts it and adds or copies it to the arena while it is still in the cache. There are no intermediate receive buffers and no headers,
// because both ends of a connection know from their schedules which piece comes next.
#if defined(__linux__)
#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <thread>
#include <vector>

#include "aead.h"
#include "kernels.h"
#include "mapping.h"

namespace gradmesh {

/** The number of floats in a message. */
constexpr uint64_t PIECE_FLOATS = 16 * 1024;

/** An operation of a rank on a slice. native/tcp-allreduce.ts describes the requirements for `step`. */
struct TcpAction {
  enum Kind { send, reduce, place, collect };
  Kind kind;
  uint32_t peer;
  uint32_t step;
};

/** The range [start, end) of the array, and the operations on it in order. */
struct TcpSlice {
  uint64_t start;
  uint64_t end;
  std::vector<TcpAction> actions;
  /** Whether the values travel as bfloat16. */
  bool isBfloat = false;
  /** How the collected terms are added, as native/tcp-allreduce.ts describes. A negative item is an addition. */
  std::vector<int32_t> order = {};
};

/** One rank's side of a group's allreduces. Call it from one thread. All ranks must run the same allreduces in the same order. */
class TcpAllreduce {
 public:
  /** The outcome of an allreduce. It succeeded if `problem` is empty, and otherwise failed because of `peer`. */
  struct Outcome {
    Problem problem;
    uint32_t peer = 0;
    /** The number of bytes that the allreduce sent. */
    uint64_t sent = 0;
  };

  /**
   * @param floats - the length of the array at the start of the arena
   * @param done - called on a background thread when an allreduce has ended
   */
  TcpAllreduce(const Kernels& kernels, GradmeshArena* own, uint64_t floats, std::function<void(Outcome)> done);
  ~TcpAllreduce();

  /**
   * Duplicates the descriptor of a connected socket, and uses it to send to `peer` or to receive from it.
   *
   * @param cipher - nullptr for an unencrypted connection
   */
  Problem attach(uint32_t peer, bool sends, int socket, std::unique_ptr<Aead> cipher);

  /**
   * Adds a plan, whose number is then `plans()` - 1. Its slices must not overlap, and no allreduce may be in progress.
   *
   * @returns an error message, or an empty string
   */
  Problem plan(std::vector<TcpSlice> slices);
  size_t plans() const { return plans_.size(); }

  /** Starts the next allreduce. This rank's input must be in the arena. No allreduce can start after one has failed. */
  Problem begin(size_t plan);

  /** The kernel's view of one connection. */
  struct Traffic {
    uint32_t peer;
    /** Bytes that the peer has acknowledged, or that have arrived from it. */
    uint64_t bytes;
    /** Whether sent data has timed out and is still unacknowledged. A peer that merely does not read never causes this. */
    bool retransmitting;
  };

  /** Returns the traffic of each connection, in the order of `attach`. It may be called during an allreduce. */
  std::vector<Traffic> traffic() const;

  /** Stops permanently. After this returns, the arena is neither read nor written. The connections stay open until destruction. */
  void stop();

 private:
  /** The progress of an action through the pieces of its slice. The flows of one slice are adjacent in memory. */
  struct Flow {
    TcpAction action;
    uint64_t start, end;
    bool first;
    bool isBfloat;
    /** For `collect`: the index of its term. The first flow of a slice has the order of its additions. */
    size_t term;
    std::vector<int32_t> order;
    /** The number of completed pieces. */
    uint64_t done = 0;

    uint64_t at() const { return start + done * PIECE_FLOATS; }
    size_t values() const;
    size_t bytes() const;
    /** Returns whether the preceding action has completed this flow's next piece. */
    bool ready() const { return first || this[-1].done > done; }
  };
  struct Connection {
    uint32_t peer;
    bool sends;
    int socket;
    std::unique_ptr<Aead> cipher;
    /** Bytes [from, to) hold messages that have not been sent yet, or have not been decrypted yet. */
    std::vector<float> memory;
    size_t from = 0, to = 0;
    /** The flows of the current allreduce that have pieces left, and the one whose piece is next. */
    std::vector<Flow*> flows;
    Flow* head = nullptr;
    /** Set when the socket would block. It is not tried again until `poll` reports it as ready. */
    bool waits = false;

    uint8_t* data() { return reinterpret_cast<uint8_t*>(memory.data()); }
    size_t tag() const { return cipher ? Aead::TAG : 0; }
    /** Returns whether all of the next message has arrived. */
    bool hasMessage() const { return head != nullptr && to - from >= head->bytes() + tag(); }
    /** Updates `head`. */
    void look();
    /** Records that `head` has completed a piece. */
    void pass();
  };
  enum Duty { nothing, working, broken, ending };

  Connection* connectionOf(const TcpAction& action);
  void work();
  /** Runs the current allreduce to its end. @returns false if it was stopped */
  bool run();
  /** @returns whether any progress was made */
  bool send(Connection& connection);
  bool receive(Connection& connection);
  /** Applies the message that has arrived on a connection. @returns false if it has to wait for others, or has failed */
  bool apply(Connection& connection);
  /** Sums the next piece of a slice, once all its terms have arrived. @param terms - the first of its flows */
  bool collect(const Flow* terms);
  /** Decrypts the next message into `text`, which may be its own place, and passes on to the following one. */
  bool take(Connection& connection, uint8_t* text);
  /** Writes a sum in bfloat16 to the array. */
  void placeBfloat(const uint8_t* from, float* into, size_t count);
  /** Sleeps until a blocked connection is ready or another thread signals. @param timeout - in milliseconds, as for `poll` */
  void await(int timeout);
  bool fail(const Connection& connection, Problem problem);
  float* floats() const { return reinterpret_cast<float*>(own_->address); }

  const Kernels& kernels_;
  GradmeshArena* const own_;
  const uint64_t floats_;
  const std::function<void(Outcome)> done_;
  std::vector<Connection> connections_;
  std::vector<std::vector<Flow>> plans_;
  /** Room for one piece in bfloat16, a piece of zeros, and the partial sums of `collect`. */
  std::vector<uint8_t> packed_ = std::vector<uint8_t>(2 * PIECE_FLOATS);
  const std::vector<float> zeros_ = std::vector<float>(PIECE_FLOATS);
  std::vector<float> partialSums_;
  size_t plan_ = 0;
  Outcome outcome_;
  /** An eventfd that notifies the background thread when `duty_` changes. */
  int call_ = -1;
  std::atomic<Duty> duty_{nothing};
  std::thread thread_;
};

}  // namespace gradmesh
#endif
