#ifndef GRADMESH_CORE_PACKING_H
#define GRADMESH_CORE_PACKING_H
// Shortens a message of gradients without loss. docs/internals/allreduce.md describes the stages and the format.
#include <cstddef>
#include <cstdint>
#include <vector>

namespace gradmesh {

struct ByteView {
  const uint8_t* data;
  /** A multiple of 4. */
  size_t size;
};

/** Packs and unpacks one message at a time. `width` is 4 for float32, 2 for bfloat16, and 0 for other values. */
class Packer {
 public:
  struct Effort {
    /** Whether to look for zeros and empty bits. */
    bool searches;
    /** Whether to use the codes that pay only if the link is slower than the CPU. */
    bool isLinkSlow;
  };

  struct Packed {
    /** It is the message itself unless it is shorter. It stays valid until the next call. */
    ByteView bytes;
    /** Whether the search has found something. */
    bool hasFound;
  };

  Packed pack(ByteView message, size_t width, Effort effort);

  /** It stays within both buffers even if a peer changes `packed` meanwhile. @returns false if that is no message of this size */
  bool unpack(ByteView packed, size_t width, uint8_t* message, size_t size);

 private:
  void reserve(size_t size);

  std::vector<uint8_t> packed_, bitmap_, kept_, quotients_, upper_, lower_;
};

}  // namespace gradmesh
#endif  // GRADMESH_CORE_PACKING_H
