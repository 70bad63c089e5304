#pragma once
// Describes shared memory that the parts of the addon pass to each other. It is plain C, because each part is a separate module.
#include <cstdint>

/**
 * One mapping of an arena. Code that uses the memory outside JavaScript, such as a progress thread or a memory registration, must retain it
 * first and release it afterwards. The memory is unmapped when its last user releases it, even if JavaScript closed it earlier. `retain`
 * and `release` may be called from any thread.
 */
struct GradmeshArena {
  /** The version of this struct, which is 1. A part that was built with another version rejects the arena. */
  uint32_t version;
  uint8_t* address;
  /** The size, which is a whole number of pages. */
  uint64_t bytes;
  void (*retain)(GradmeshArena*);
  void (*release)(GradmeshArena*);
};

/**
 * The two halves of the napi_type_tag that marks an external as an arena handle. The external's data is a `GradmeshArena**`, which points
 * to null once JavaScript has closed the arena. Read it on the thread that owns the external, and retain the arena before passing it to
 * another thread.
 */
constexpr uint64_t GRADMESH_ARENA_TAG_LOW = 0x6772'6164'6d65'7368;
constexpr uint64_t GRADMESH_ARENA_TAG_HIGH = 0x6172'656e'6120'7631;
