/**
 * @packageDocumentation
 *
 * The performance-critical code: kernels on flat float32 arrays, memory shared between threads and processes (arenas), and allreduce over
 * that memory. A C++ addon implements it (native/src, built by native/build.mjs if there is a compiler). Without the addon, or with
 * `GRADMESH_NATIVE=off`, the kernels run in TypeScript with bit-identical results, and there are no arenas.
 *
 * @example
 * import { add, arenasAvailable, createArena, nativeReport, openArena } from './native/index.ts'
 * console.log(nativeReport()) // { level: 'avx512', arenas: true }
 * const sum = Float32Array.of(1, 2)
 * add(sum, Float32Array.of(10, 20))
 * console.log(sum) // 11, 22
 * if (arenasAvailable) {
 *   const arena = createArena(1 << 20)
 *   const again = openArena(arena.share()) // also works in another thread or process
 *   arena.floats()[5] = 7
 *   console.log(again.floats()[5]) // 7
 *   again.close()
 *   arena.close()
 * }
 */
import { active } from './addon.ts'
import { checked } from './kernels/checked.ts'

export { type Activity, readActivity } from './activity.ts'
export { builtParts, kernelLevels, type Level, loadPart, type NativeReport, nativeReport, type Part } from './addon.ts'
export { type Arena, arenaOf, arenasAvailable, createArena, liveMappings, openArena, type SharedArena } from './arena.ts'
export { type Bridge, bridgesAvailable, createBridge, type SealedConnection } from './bridge.ts'
export { CIPHER_KEY_BYTES, type Cipher, createCipher, MAX_TEXT_BYTES, NodeCipher, SEALING_BYTES, sealedBytes } from './cipher.ts'
export { cudaDeviceUuids } from './cuda.ts'
export { setEnvironmentDefault } from './environment.ts'
export { flushRange } from './flush.ts'
export { delegateMemoryController, JobCgroup } from './job-cgroup.ts'
export { checked } from './kernels/checked.ts'
export { INT8_BLOCK, int8Bytes, type Kernels, SGD_FORMS } from './kernels/kernels.ts'
export { type DevicePiece, loadNccl, NcclCommunicator } from './nccl.ts'
export { operatorLibrary } from './operators.ts'
export { ProcessTable, proportionalBytes, residentBytes } from './process-table.ts'
export { availableCores, availableMemory, type CgroupLimits, cgroupLimits, memoryLimit } from './resource-limits.ts'
export * from './session.ts'
export { createShmLink, type ShmLink, shmProblem } from './shm.ts'
export {
  ADD,
  createShmAllreduce,
  MAX_ALLREDUCE_RANKS,
  type ShmAllreduce,
  type ShmAllreduceDetails,
  type ShmSlice,
  shmAllreduceAvailable
} from './shm-allreduce.ts'
export {
  createTcpAllreduce,
  type RingsHandle,
  type TcpAction,
  type TcpAllreduce,
  type TcpAllreduceFailure,
  type TcpSlice,
  tcpAllreduceAvailable
} from './tcp-allreduce.ts'
export { createUcxNode, MAX_RAILS, type UcxEvent, type UcxNode, type UcxOptions, ucxReport } from './ucx.ts'

/** The kernels, which {@link Kernels} documents. They throw InvalidParametersError for invalid arguments. */
export const {
  add,
  addScaled,
  average,
  blend,
  checksum,
  combine,
  decodeBitmap,
  decodeThreshold,
  dot,
  encodeBitmap,
  encodeThreshold,
  lambApply,
  lambMoments,
  maxAbs,
  packBfloat,
  packHalf,
  packInt8,
  scale,
  scatterAdd,
  sgd,
  adagrad,
  adadelta,
  adam,
  rmsprop,
  sumAbs,
  sumSquares,
  topK,
  unpackBfloat,
  unpackHalf,
  unpackInt8
} = checked(active)

export { FILTER_UNIT, type Filter, lookUpChannel, type Pixels, resample } from './image.ts'
export { type ParquetKernels, parquetKernels } from './parquet.ts'
