#pragma once
// Reduce-scatter and all-gather on one thread, over TCP connections and the rings of shared-memory and RDMA links. The receiver adds or
// copies a piece to the arena while it is still in the cache. Both ends of a connection know from their schedules which piece comes next.
#if defined(__linux__)
#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <thread>
#include <vector>

#include "kernels.h"
#include "mapping.h"
#include "pipe.h"

namespace gradmesh {

/** The usual and the largest number of floats in a message. */
constexpr uint64_t PIECE_FLOATS = 16 * 1024;
constexpr uint64_t MAX_PIECE_FLOATS = BATCH_BYTES / sizeof(float);

/** The form in which values travel. Each has the payload of the codec with its name in training/compression/codecs.ts. */
enum class Codec { none, bf16, fp16 };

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
  Codec codec = Codec::none;
  /** How the collected terms are added, as native/tcp-allreduce.ts describes. A negative item is an addition. */
  std::vector<int32_t> order = {};
  uint64_t pieceFloats = PIECE_FLOATS;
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
    /** Its duration, and the part of that in which it waited for its connections. */
    double ms = 0, waitedMs = 0;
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
   * @see createSocketPipe
   */
  Problem attach(uint32_t peer, bool sends, int socket, std::unique_ptr<Aead> cipher, Framing framing = Framing::fixed);
  /** Uses a pair of rings to send to `peer` and to receive from it. */
  Problem attach(uint32_t peer, const std::shared_ptr<Rings>& rings, Framing framing = Framing::fixed);

  /**
   * Adds a plan, whose number is then `plans()` - 1. Its slices must not overlap, and no allreduce may be in progress.
   *
   * @returns an error message, or an empty string
   */
  Problem plan(std::vector<TcpSlice> slices);
  size_t plans() const { return plans_.size(); }

  /** Starts the next allreduce. This rank's input must be in the arena. No allreduce can start after one has failed. */
  Problem begin(size_t plan, bool isLinkSlow = false);

  struct Traffic : Pipe::Traffic {
    uint32_t peer;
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
    /** Whether this is the last action on a collected sum. It rounds this rank's copy, which the earlier sends need unrounded. */
    bool rounds;
    Codec codec;
    uint64_t pieceFloats;
    /** For `collect`: the index of its term. The first flow of a slice has the order of its additions. */
    size_t term;
    std::vector<int32_t> order;
    /** The number of completed pieces. */
    uint64_t done = 0;
    /** For `send`: the allreduces since a search found zeros or empty bits. A slow link has its own count, because its codes find more. */
    uint32_t misses[2] = {};

    uint64_t at() const { return start + done * pieceFloats; }
    size_t values() const;
    Message message() const;
    /** Returns whether the preceding action has completed this flow's next piece. */
    bool ready() const { return first || this[-1].done > done; }
  };
  struct Connection {
    uint32_t peer;
    bool sends;
    /** The codes for slow links are slower than any RDMA link. */
    bool isSocket;
    Framing framing;
    std::unique_ptr<Pipe> pipe;
    /** The flows of the current allreduce that have pieces left, and the one whose piece is next. */
    std::vector<Flow*> flows;
    Flow* head = nullptr;

    bool hasWork() const { return head != nullptr || !pipe->isFlushed(); }
    /** Returns whether all of the next message has arrived. */
    bool hasMessage() const { return head != nullptr && pipe->has(head->message()); }
    /** Updates `head`. */
    void look();
    /** Records that `head` has completed a piece. */
    void pass();
  };
  enum Duty { nothing, working, broken, ending };

  Connection* connectionOf(const TcpAction& action);
  Problem checkAttachable(uint32_t peer, bool sends);
  void work();
  /** Runs the current allreduce to its end. @returns false if it was stopped */
  bool run();
  /** @returns whether any progress was made */
  bool send(Connection& connection);
  bool receive(Connection& connection);
  /** Returns the shortest form of the next message that the connection allows, and that is worth its time. */
  ByteView shorten(Connection& connection, const uint8_t* text);
  /** Like `Pipe::read`, but restores a shortened message. @returns nullptr after a failure */
  const uint8_t* read(Connection& connection, uint8_t* into);
  /** Applies the message that has arrived on a connection. @returns false if it has to wait for others, or has failed */
  bool apply(Connection& connection);
  /** Sums the next piece of a slice, once all its terms have arrived. @param terms - the first of its flows */
  bool collect(const Flow* terms);
  /** Writes the values of the next message to `into`, and passes on to the following one. */
  bool take(Connection& connection, float* into);
  /** Writes the message of a flow's next piece in 16 bits. */
  void encode(const Flow& flow, uint8_t* message);
  /** @returns false if the message is invalid */
  bool decode(Codec codec, const uint8_t* message, float* into, size_t count);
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
  /** Room for the largest piece of 16 bits: as a message, scaled, as zeros, and for each partial sum of `collect`. */
  std::vector<uint8_t> packed_;
  std::vector<float> scaled_, zeros_, partialSums_;
  Packer packer_;
  /** Room for the largest message, while it is coded or restored. */
  std::vector<uint8_t> scratch_;
  size_t plan_ = 0;
  bool isLinkSlow_ = false;
  Outcome outcome_;
  /** An eventfd that notifies the background thread when `duty_` changes. */
  int call_ = -1;
  std::atomic<Duty> duty_{nothing};
  std::thread thread_;
};

}  // namespace gradmesh
#endif
