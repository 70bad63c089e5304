// The functions of CUDA, cuBLAS and cuDNN that must do more than report success. build.ts exports each stand_in_NAME as NAME.
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "driver_types.h"

enum { MAX_COUNTERS = 1024, MAX_BLOCKS = 65536, MAX_DEVICES = 64, NO_DEVICE = 100, NOT_READY = 600 };

// ---- Counters

typedef struct {
  char name[56];
  _Atomic int64_t value;
} Counter;

static Counter* map_counters(void) {
  const char* folder = getenv("STAND_IN_FOLDER");
  char path[4096];
  snprintf(path, sizeof path, "%s/%d.counts", folder ? folder : "", getpid());
  const int file = folder ? open(path, O_RDWR | O_CREAT | O_TRUNC | O_CLOEXEC, 0600) : -1;
  if (file < 0 || ftruncate(file, MAX_COUNTERS * sizeof(Counter)) != 0) return calloc(MAX_COUNTERS, sizeof(Counter));
  return mmap(0, MAX_COUNTERS * sizeof(Counter), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
}

// The counters are in a mapped file, so that a test can read them while the process runs and after it was killed.
_Atomic int64_t* counter(const char* name) {
  static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
  static Counter* counters;
  pthread_mutex_lock(&lock);
  if (!counters) counters = map_counters();
  Counter* found = counters;
  while (found->name[0] && strncmp(found->name, name, sizeof found->name - 1)) found++;
  strncpy(found->name, name, sizeof found->name - 1);
  pthread_mutex_unlock(&lock);
  return &found->value;
}

// ---- Devices. STAND_IN_BYTES lists their sizes, and a device's UUID ends with its index. A process uses the first one that it sees.

static int visible_devices(int* indices) {
  const char* sizes = getenv("STAND_IN_BYTES");
  int installed = sizes != 0, count = 0;
  for (const char* c = sizes; c && *c; c++) installed += *c == ',';
  const char* entry = getenv("CUDA_VISIBLE_DEVICES");
  if (!entry)
    for (; count < installed; count++) indices[count] = count;
  while (entry && *entry && count < MAX_DEVICES) {
    int index = -1;
    if (sscanf(entry, "GPU-%*x-%*x-%*x-%*x-%x", &index) != 1) sscanf(entry, "%d", &index);
    if (index < 0 || index >= installed) break;
    indices[count++] = index;
    entry = strchr(entry, ',') ? strchr(entry, ',') + 1 : 0;
  }
  return count;
}

// Returns -1 if no device is visible.
int current_device(void) {
  int indices[MAX_DEVICES];
  return visible_devices(indices) > 0 ? indices[0] : -1;
}

static int64_t capacity(void) {
  const char* size = getenv("STAND_IN_BYTES");
  for (int i = 0; i < current_device(); i++) size = strchr(size, ',') + 1;
  return current_device() < 0 ? 0 : atoll(size);
}

int stand_in_cuInit(void) { return current_device() < 0 ? NO_DEVICE : 0; }
int stand_in_cudaGetDeviceCount(int* count) { return (*count = visible_devices((int[MAX_DEVICES]){0})) > 0 ? 0 : NO_DEVICE; }
int stand_in_cuDeviceGetCount(int* count) { return stand_in_cudaGetDeviceCount(count); }
int stand_in_cudaGetDevice(int* device) { return *device = 0; }
int stand_in_cudaSetDevice(void) { return stand_in_cuInit(); }
int stand_in_cuDeviceGet(int* device, int ordinal) { return *device = ordinal, 0; }
int stand_in_cudaRuntimeGetVersion(int* version) { return *version = 13000, 0; }
int stand_in_cudaDriverGetVersion(int* version) { return *version = 13000, 0; }

int stand_in_cuDeviceGetUuid_v2(unsigned char* uuid, int device) {
  int indices[MAX_DEVICES];
  visible_devices(indices);
  const char* machine = getenv("STAND_IN_MACHINE");
  memset(uuid, 0, 16);
  for (int i = 0; machine && i < 4; i++) sscanf(machine + 2 * i, "%2hhx", uuid + i);
  uuid[15] = indices[device];
  return 0;
}

// Each device is an A100, except for the size of its memory.
int stand_in_cudaGetDeviceProperties(struct cudaDeviceProp* properties) {
  *properties = (struct cudaDeviceProp){
      .name = "Stand-in A100",
      .major = 8,
      .totalGlobalMem = capacity(),
      .multiProcessorCount = 108,
      .warpSize = 32,
      .sharedMemPerBlock = 49152,
      .sharedMemPerMultiprocessor = 167936,
      .regsPerBlock = 65536,
      .maxThreadsPerMultiProcessor = 2048,
      .maxThreadsPerBlock = 1024,
      .maxThreadsDim = {1024, 1024, 64},
      .maxGridSize = {2147483647, 65535, 65535},
  };
  return 0;
}

int stand_in_cudaDeviceGetAttribute(int* value, enum cudaDeviceAttr attribute) {
  switch (attribute) {
    case cudaDevAttrComputeCapabilityMajor: *value = 8; break;
    case cudaDevAttrComputeCapabilityMinor: *value = 0; break;
    case cudaDevAttrMultiProcessorCount: *value = 108; break;
    case cudaDevAttrWarpSize: *value = 32; break;
    default: *value = 1024;
  }
  return 0;
}

const char* stand_in_cudaGetErrorString(int status) {
  return status == cudaErrorMemoryAllocation ? "out of memory" : status == NO_DEVICE ? "no CUDA-capable device is detected" : "unknown error";
}
const char* stand_in_cudaGetErrorName(void) { return "cudaErrorStandIn"; }

// ---- Memory

static pthread_mutex_t blocks_lock = PTHREAD_MUTEX_INITIALIZER;
static struct {
  char* start;
  size_t bytes;
} blocks[MAX_BLOCKS];
static int blocks_used;

// Device memory is address space that is hardly touched, so a large device costs almost no RAM.
int stand_in_cudaMalloc(void** result, size_t bytes) {
  _Atomic int64_t *live = counter("liveBytes"), *peak = counter("peakBytes");
  *counter("device") = current_device();
  pthread_mutex_lock(&blocks_lock);
  const int fits = *live + (int64_t)bytes <= capacity() && blocks_used < MAX_BLOCKS;
  void* start = fits ? mmap(0, bytes + 1, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0) : MAP_FAILED;
  if (start != MAP_FAILED) {
    *result = blocks[blocks_used].start = start;
    blocks[blocks_used++].bytes = bytes;
    *live += bytes;
    if (*live > *peak) *peak = *live;
  }
  pthread_mutex_unlock(&blocks_lock);
  return start == MAP_FAILED ? cudaErrorMemoryAllocation : 0;
}

int stand_in_cudaFree(void* start) {
  pthread_mutex_lock(&blocks_lock);
  for (int i = 0; i < blocks_used; i++) {
    if (blocks[i].start != start) continue;
    munmap(start, blocks[i].bytes + 1);
    *counter("liveBytes") -= blocks[i].bytes;
    blocks[i] = blocks[--blocks_used];
  }
  pthread_mutex_unlock(&blocks_lock);
  return 0;
}

int is_device_memory(const void* start, size_t bytes) {
  int found = 0;
  pthread_mutex_lock(&blocks_lock);
  for (int i = 0; i < blocks_used; i++) found |= (char*)start >= blocks[i].start && (char*)start + bytes <= blocks[i].start + blocks[i].bytes;
  pthread_mutex_unlock(&blocks_lock);
  return found;
}

int stand_in_cudaMemGetInfo(size_t* available, size_t* total) {
  *total = capacity();
  *available = *total - *counter("liveBytes");
  return 0;
}

int stand_in_cuMemGetInfo_v2(size_t* available, size_t* total) { return stand_in_cudaMemGetInfo(available, total); }

int stand_in_cudaMallocHost(void** result, size_t bytes) { return *result = calloc(1, bytes), 0; }
int stand_in_cudaHostAlloc(void** result, size_t bytes) { return stand_in_cudaMallocHost(result, bytes); }
int stand_in_cudaFreeHost(void* start) { return free(start), 0; }

static struct {
  char* start;
  size_t bytes;
} pinned[64];

// Like the driver, this refuses a range that overlaps a registered one.
int stand_in_cuMemHostRegister_v2(char* start, size_t bytes) {
  int unused = -1, overlaps = 0;
  pthread_mutex_lock(&blocks_lock);
  for (int i = 0; i < sizeof pinned / sizeof *pinned; i++) {
    if (!pinned[i].start) unused = i;
    else overlaps |= start < pinned[i].start + pinned[i].bytes && pinned[i].start < start + bytes;
  }
  if (!overlaps && unused >= 0) {
    pinned[unused].start = start;
    *counter("pinnedBytes") += pinned[unused].bytes = bytes;
  }
  pthread_mutex_unlock(&blocks_lock);
  return overlaps ? cudaErrorHostMemoryAlreadyRegistered : unused < 0 ? cudaErrorMemoryAllocation : 0;
}

int stand_in_cuMemHostUnregister(char* start) {
  int status = cudaErrorHostMemoryNotRegistered;
  pthread_mutex_lock(&blocks_lock);
  for (int i = 0; i < sizeof pinned / sizeof *pinned; i++) {
    if (pinned[i].start != start) continue;
    *counter("pinnedBytes") -= pinned[i].bytes;
    pinned[i].start = 0;
    status = 0;
  }
  pthread_mutex_unlock(&blocks_lock);
  return status;
}

// Large copies are only counted, unless STAND_IN_COPY_ALL is set.
static int copy(void* to, const void* from, size_t bytes, enum cudaMemcpyKind kind) {
  const int up = kind == cudaMemcpyHostToDevice, down = kind == cudaMemcpyDeviceToHost;
  *counter(up ? "bytesToDevice" : down ? "bytesFromDevice" : "bytesOnDevice") += bytes;
  if (bytes <= 4096 || getenv("STAND_IN_COPY_ALL")) memmove(to, from, bytes);
  return 0;
}

// Kernels compute nothing. A scalar that ONNX Runtime downloads therefore reads as 1, so that losses and norms are finite and not zero.
int stand_in_cudaMemcpy(void* to, const void* from, size_t bytes, enum cudaMemcpyKind kind) {
  copy(to, from, bytes, kind);
  if (kind == cudaMemcpyDeviceToHost && bytes == sizeof(float)) *(float*)to = 1;
  return 0;
}
int stand_in_cudaMemcpyAsync(void* to, const void* from, size_t bytes, enum cudaMemcpyKind kind) { return stand_in_cudaMemcpy(to, from, bytes, kind); }

// ---- Streams of the driver's API. A stream is the number of its unfinished collectives; all other work is done at once.

int stand_in_cuStreamCreate(_Atomic int** stream) { return *stream = calloc(1, sizeof **stream), 0; }

// A caller that polls has synchronized once, when the stream is idle.
int stand_in_cuStreamQuery(_Atomic int* stream) {
  if (*stream > 0) return NOT_READY;
  ++*counter("finishedPolls");
  return 0;
}

// A real copy would wait for the stream. Failing shows the test that a copy and a collective have been queued together.
static int copy_in_stream(void* to, const void* from, size_t bytes, enum cudaMemcpyKind kind, _Atomic int* stream) {
  if (!is_device_memory(kind == cudaMemcpyHostToDevice ? to : from, bytes)) return cudaErrorInvalidValue;
  return *stream > 0 ? cudaErrorNotSupported : copy(to, from, bytes, kind);
}
int stand_in_cuMemcpyHtoDAsync_v2(void* to, const void* from, size_t bytes, _Atomic int* stream) {
  return copy_in_stream(to, from, bytes, cudaMemcpyHostToDevice, stream);
}
int stand_in_cuMemcpyDtoHAsync_v2(void* to, const void* from, size_t bytes, _Atomic int* stream) {
  return copy_in_stream(to, from, bytes, cudaMemcpyDeviceToHost, stream);
}

int stand_in_cuMemsetD32Async(uint32_t* words, uint32_t value, size_t count) {
  if (!is_device_memory(words, count * sizeof value)) return cudaErrorInvalidValue;
  for (size_t i = 0; i < count; i++) words[i] = value;
  return 0;
}

int stand_in_cuStreamSynchronize(_Atomic int* stream) {
  while (*stream > 0) usleep(100);
  return 0;
}

// ---- Kernels

void* stand_in___cudaRegisterFatBinary(void) { return calloc(1, 64); }
int stand_in_cudaLaunchHostFunc(void* stream, void (*function)(void*), void* argument) { return function(argument), 0; }
int stand_in_cudaStreamIsCapturing(void* stream, int* status) { return *status = 0; }
int stand_in_cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int* blocks) { return *blocks = 2, 0; }

int stand_in_cudaFuncGetAttributes(struct cudaFuncAttributes* attributes) {
  *attributes = (struct cudaFuncAttributes){.maxThreadsPerBlock = 1024, .ptxVersion = 80, .binaryVersion = 80};
  return 0;
}

// ---- cuBLAS and cuDNN. The numbers are those of cudnn_graph.h.

enum { EXECUTION_PLAN_DESCRIPTOR = 5 };
enum { TYPE_HANDLE = 0, TYPE_BOOLEAN = 2, TYPE_INT64 = 3, TYPE_VOID_PTR = 6, TYPE_BACKEND_DESCRIPTOR = 15, TYPE_CHAR = 24 };

int stand_in_cublasGetMathMode(void* handle, int* mode) { return *mode = 0; }
const char* stand_in_cudnnGetErrorString(void) { return "unknown error"; }
int stand_in_cudnnGetLastErrorString(char* message) { return *message = 0; }
size_t stand_in_cudnnGetVersion(void) { return 91000; }
size_t stand_in_cudnnGetCudartVersion(void) { return 13000; }
int stand_in_cudnnGetReductionWorkspaceSize(void* handle, void* reduction, void* input, void* output, size_t* bytes) { return *bytes = 0; }
int stand_in_cudnnGetReductionIndicesSize(void* handle, void* reduction, void* input, void* output, size_t* bytes) { return *bytes = 0; }

int stand_in_cudnnBackendCreateDescriptor(int type, void** descriptor) {
  if (type == EXECUTION_PLAN_DESCRIPTOR) ++*counter("cudnnPlans");
  return *descriptor = malloc(8), 0;
}

// Every query has one result, which is zero, except that the lists of notes, tuning choices and intermediate tensors are empty.
int stand_in_cudnnBackendGetAttribute(void* descriptor, int name, int type, int64_t room, int64_t* count, void* values) {
  const int of_plan = name >= 400 && name < 500 && name != 401 && type == TYPE_BACKEND_DESCRIPTOR;
  const int empty = name == 301 || name == 302 || (name >= 1302 && name <= 1305) || of_plan;
  const int is_pointer = type == TYPE_BACKEND_DESCRIPTOR || type == TYPE_VOID_PTR || type == TYPE_HANDLE;
  if (count) *count = !empty;
  if (values && room > 0 && !empty && !is_pointer) memset(values, 0, type == TYPE_INT64 ? 8 : type == TYPE_BOOLEAN || type == TYPE_CHAR ? 1 : 4);
  return 0;
}
