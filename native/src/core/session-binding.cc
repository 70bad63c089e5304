// Creates sessions through the C API of the ONNX Runtime that onnxruntime-node has loaded into this process. Outputs are written to the
// caller's memory, whereas the package's own binding copies each output to new memory. Tensors can also stay in the memory of a device.
// native/session.ts documents the calls.
#include "binding.h"

#if defined(__linux__)
#include <dlfcn.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <cstring>
#include <memory>
#include <mutex>
#include <shared_mutex>
#include <string>
#include <vector>

namespace gradmesh {

namespace {

/**
 * The indices of functions in the OrtApi table, which only grows at its end. No npm package includes onnxruntime_c_api.h, so the indices
 * and the constants below are copied from it. test/interop/short/onnxruntime-api.test.ts checks them against the header.
 */
enum Function : size_t {
  GetErrorMessage = 2,
  CreateEnv = 3,
  CreateSessionFromArray = 8,
  Run = 9,
  CreateSessionOptions = 10,
  EnableProfiling = 14,
  DisableMemPattern = 17,
  SetSessionGraphOptimizationLevel = 23,
  SetIntraOpNumThreads = 24,
  SessionGetInputCount = 30,
  SessionGetOutputCount = 31,
  SessionGetInputName = 36,
  SessionGetOutputName = 37,
  CreateTensorAsOrtValue = 48,
  CreateTensorWithDataAsOrtValue = 49,
  GetTensorMutableData = 51,
  GetTensorElementType = 60,
  GetDimensionsCount = 61,
  GetDimensions = 62,
  GetTensorTypeAndShape = 65,
  CreateMemoryInfo = 68,
  CreateCpuMemoryInfo = 69,
  AllocatorFree = 76,
  GetAllocatorWithDefaultOptions = 78,
  ReleaseStatus = 93,
  ReleaseMemoryInfo = 94,
  ReleaseSession = 95,
  ReleaseValue = 96,
  ReleaseTensorTypeAndShapeInfo = 99,
  ReleaseSessionOptions = 100,
  SessionEndProfiling = 110,
  AddSessionConfigEntry = 130,
  CreateAllocator = 131,
  ReleaseAllocator = 132,
  RunWithBinding = 133,
  CreateIoBinding = 134,
  ReleaseIoBinding = 135,
  BindInput = 136,
  BindOutput = 137,
  BindOutputToDevice = 138,
  GetBoundOutputValues = 140,
  CreateAndRegisterAllocator = 144,
  RegisterAllocator = 176,
  GetTensorMemoryInfo = 194,
  SynchronizeBoundInputs = 202,
  SessionOptionsAppendExecutionProvider_CUDA_V2 = 204,
  CreateCUDAProviderOptions = 205,
  UpdateCUDAProviderOptions = 206,
  ReleaseCUDAProviderOptions = 208,
  SessionOptionsAppendExecutionProvider = 216,
  MemoryInfoGetDeviceType = 225,
  RegisterCustomOpsLibrary_V2 = 228,
  SetDeterministicCompute = 273,
  SessionGetMemoryInfoForInputs = 380,
  SessionGetMemoryInfoForOutputs = 381
};
/** An API version that has all of these functions. Every later ONNX Runtime supports it. */
constexpr uint32_t API_VERSION = 23;
constexpr int ORT_LOGGING_LEVEL_WARNING = 2;
constexpr int ORT_ENABLE_ALL = 99;
constexpr int OrtDeviceAllocator = 0;
constexpr int OrtArenaAllocator = 1;
constexpr int OrtMemTypeDefault = 0;
constexpr int OrtMemoryInfoDeviceType_CPU = 0;
constexpr int ONNX_TENSOR_ELEMENT_DATA_TYPE_UINT8 = 2;

struct ElementType {
  const char* name;
  int number;
  size_t bytes;
  napi_typedarray_type array;
};
constexpr ElementType ELEMENT_TYPES[] = {
    {"float32", 1, 4, napi_float32_array}, {"uint8", 2, 1, napi_uint8_array},     {"int8", 3, 1, napi_int8_array},
    {"uint16", 4, 2, napi_uint16_array},   {"int16", 5, 2, napi_int16_array},     {"int32", 6, 4, napi_int32_array},
    {"int64", 7, 8, napi_bigint64_array},  {"bool", 9, 1, napi_uint8_array},      {"float16", 10, 2, napi_uint16_array},
    {"float64", 11, 8, napi_float64_array}, {"uint32", 12, 4, napi_uint32_array}, {"uint64", 13, 8, napi_biguint64_array},
    {"bfloat16", 16, 2, napi_uint16_array}};

/** Returns the OrtApi table, or nullptr if onnxruntime-node has not been loaded. */
void* const* table() {
  static void* const* found = [] {
    struct Base {
      void* const* (*getApi)(uint32_t version);
    };
    void* library = dlopen("libonnxruntime.so.1", RTLD_NOW | RTLD_NOLOAD);
    const auto base = library == nullptr ? nullptr : reinterpret_cast<const Base* (*)()>(dlsym(library, "OrtGetApiBase"));
    return base == nullptr ? nullptr : base()->getApi(API_VERSION);
  }();
  return found;
}

template <typename Result, typename... Arguments>
Result plain(Function function, Arguments... arguments) {
  return reinterpret_cast<Result (*)(Arguments...)>(table()[function])(arguments...);
}

/** Calls a function that returns a status, and throws if the status is an error. */
template <typename... Arguments>
void call(Napi::Env env, Function function, Arguments... arguments) {
  void* status = plain<void*>(function, arguments...);
  if (status == nullptr) return;
  const std::string message = plain<const char*>(GetErrorMessage, status);
  plain<void>(ReleaseStatus, status);
  throw Napi::Error::New(env, message);
}

template <Function Release>
struct Releaser {
  void operator()(void* thing) const { plain<void>(Release, thing); }
};
template <Function Release>
using Owned = std::unique_ptr<void, Releaser<Release>>;
using Tensor = Owned<ReleaseValue>;

/** A session and the allocator of its device. Device memory shares their ownership, because it must be freed before them. */
struct Core {
  Owned<ReleaseSession> session;
  Owned<ReleaseAllocator> allocator;
};

/** The memory behind a DeviceMemory handle. `tensor` is empty once the memory has been freed. */
struct DeviceMemory {
  std::shared_ptr<Core> owner;
  Tensor tensor;
  size_t bytes;
};
constexpr napi_type_tag DEVICE_MEMORY_TAG = {0x6d2f1c0b9a874e35, 0xb41e7a5c03d9f862};

Napi::Value handleOf(Napi::Env env, const std::shared_ptr<Core>& owner, Tensor tensor, size_t bytes) {
  const auto handle =
      Napi::External<DeviceMemory>::New(env, new DeviceMemory{owner, std::move(tensor), bytes}, [](Napi::Env, DeviceMemory* memory) { delete memory; });
  handle.TypeTag(&DEVICE_MEMORY_TAG);
  return handle;
}

/** Returns nullptr if the value is not a DeviceMemory handle. */
DeviceMemory* deviceMemoryOf(const Napi::Value& value) {
  if (!value.IsExternal()) return nullptr;
  const auto handle = value.As<Napi::External<DeviceMemory>>();
  return handle.CheckTypeTag(&DEVICE_MEMORY_TAG) ? handle.Data() : nullptr;
}

/** Calls a function of NVIDIA's driver, which is loaded at run time so that building needs no CUDA toolkit. Returns -1 if it is missing. */
template <typename... Arguments>
int cuda(const char* name, Arguments... arguments) {
  static void* const driver = dlopen("libcuda.so.1", RTLD_NOW);
  const auto function = driver == nullptr ? nullptr : reinterpret_cast<int (*)(Arguments...)>(dlsym(driver, name));
  return function == nullptr ? -1 : function(arguments...);
}

/** pin(array) registers the array's memory with CUDA until the returned handle is collected. */
Napi::Value pin(const Napi::CallbackInfo& info) {
  const Napi::Env env = info.Env();
  if (!info[0].IsTypedArray()) throw Napi::TypeError::New(env, "only a typed array can be pinned");
  void* memory = nullptr;
  napi_get_typedarray_info(env, info[0], nullptr, nullptr, &memory, nullptr, nullptr);
  const auto require = [&](const char* name, auto... arguments) {
    const int status = cuda(name, arguments...);
    if (status == -1) throw Napi::Error::New(env, std::string("no CUDA driver with ") + name + " is installed");
    if (status != 0) throw Napi::Error::New(env, std::string(name) + " returned CUDA error " + std::to_string(status));
  };
  // ONNX Runtime uses the primary context of the first visible device too, and keeps it until the process ends.
  int device = 0;
  void* context = nullptr;
  require("cuInit", 0u);
  require("cuDeviceGet", &device, 0);
  require("cuDevicePrimaryCtxRetain", &context, device);
  require("cuCtxSetCurrent", context);
  require("cuMemHostRegister_v2", memory, info[0].As<Napi::TypedArray>().ByteLength(), 0u);
  return Napi::External<void>::New(env, memory, [](Napi::Env, void* pinned) { cuda("cuMemHostUnregister", pinned); });
}

/**
 * Returns the bytes that ONNX Runtime's arena may take on the first visible GPU. The arena would otherwise fill the device before it gives
 * up on a batch, and leave nothing for the kernels, handles and buffers that CUDA's libraries allocate later.
 */
size_t arenaLimit() {
  constexpr size_t MAX_RESERVED_BYTES = size_t{1} << 30;
  int device = 0;
  void* context = nullptr;
  size_t available = 0;
  size_t total = 0;
  const bool known = cuda("cuInit", 0u) == 0 && cuda("cuDeviceGet", &device, 0) == 0 && cuda("cuDevicePrimaryCtxRetain", &context, device) == 0 &&
                     cuda("cuCtxSetCurrent", context) == 0 && cuda("cuMemGetInfo_v2", &available, &total) == 0;
  return known ? available - std::min(MAX_RESERVED_BYTES, available / 16) : SIZE_MAX;
}

class Session : public Napi::ObjectWrap<Session> {
 public:
  static Napi::Function define(Napi::Env env) {
    return DefineClass(env, "Session",
                       {StaticMethod<&Session::possible>("possible"), StaticMethod<&Session::free>("free"), StaticMethod<&pin>("pin"),
                        StaticMethod<&Session::address>("address"),
                        InstanceMethod<&Session::run>("run"), InstanceMethod<&Session::allocate>("allocate"),
                        InstanceMethod<&Session::onDevice>("onDevice"), InstanceMethod<&Session::endProfiling>("endProfiling"),
                        InstanceAccessor<&Session::inputNames>("inputNames"), InstanceAccessor<&Session::outputNames>("outputNames")});
  }

  /** new Session(model, threads, provider, { deterministic, profile, library }) */
  explicit Session(const Napi::CallbackInfo& info) : Napi::ObjectWrap<Session>(info) {
    const Napi::Env env = info.Env();
    if (table() == nullptr) throw Napi::Error::New(env, "onnxruntime-node is not loaded");
    if (!info[0].IsTypedArray() || !info[1].IsNumber() || !info[2].IsString() || !info[3].IsObject())
      throw Napi::TypeError::New(env, "a session takes a model's bytes, a number of threads, a provider and options");
    const std::string provider = info[2].As<Napi::String>();
    const bool deterministic = info[3].As<Napi::Object>().Get("deterministic").ToBoolean();
    const Napi::Value profile = info[3].As<Napi::Object>().Get("profile");
    const Napi::Value library = info[3].As<Napi::Object>().Get("library");
    cpuOnly_ = provider == "cpu";
    isCuda_ = provider == "cuda";
    const auto lock = lockArena();
    void* made = nullptr;
    // ONNX Runtime returns the same environment to every caller. It is never released, because other threads' sessions use it.
    call(env, CreateEnv, ORT_LOGGING_LEVEL_WARNING, "gradmesh", &made);
    void* const ortEnv = made;
    call(env, CreateCpuMemoryInfo, OrtArenaAllocator, OrtMemTypeDefault, &made);
    memory_.reset(made);
    call(env, CreateSessionOptions, &made);
    const Owned<ReleaseSessionOptions> options(made);
    call(env, SetSessionGraphOptimizationLevel, options.get(), ORT_ENABLE_ALL);
    call(env, SetIntraOpNumThreads, options.get(), info[1].As<Napi::Number>().Int32Value());
    call(env, DisableMemPattern, options.get());
    // Threads spin between operators, because waking a thread takes longer than most operators. They sleep between runs. By default they
    // would spin for tens of milliseconds, and one that shares a core with another would take half of that core's time.
    call(env, AddSessionConfigEntry, options.get(), "session.intra_op.spin_duration_us", "100");
    call(env, AddSessionConfigEntry, options.get(), "session.force_spinning_stop", "1");
    if (deterministic) call(env, SetDeterministicCompute, options.get(), true);
    if (profile.IsString()) call(env, EnableProfiling, options.get(), profile.As<Napi::String>().Utf8Value().c_str());
    if (library.IsString()) call(env, RegisterCustomOpsLibrary_V2, options.get(), library.As<Napi::String>().Utf8Value().c_str());
    if (cpuOnly_) {
      // All sessions of a process share one arena, so that training and evaluation do not each keep their own peak of memory.
      static std::once_flag registered;
      std::call_once(registered, [&] {
        // This fails if another copy of the addon has registered an arena, which then serves just as well.
        plain<void>(ReleaseStatus, plain<void*>(CreateAndRegisterAllocator, ortEnv, memory_.get(), static_cast<void*>(nullptr)));
      });
    }
    if (isCuda_) registerCudaArena(env, ortEnv);
    if (cpuOnly_ || isCuda_) call(env, AddSessionConfigEntry, options.get(), "session.use_env_allocators", "1");
    append(env, options.get(), provider, deterministic);
    const auto model = info[0].As<Napi::Uint8Array>();
    // The first session with custom operators adds their domain to a table of the process, which ONNX Runtime does not lock.
    static std::shared_mutex domains;
    static std::atomic<bool> domainAdded{false};
    std::unique_lock writing(domains, std::defer_lock);
    std::shared_lock reading(domains, std::defer_lock);
    if (library.IsString() && !domainAdded) writing.lock();
    else reading.lock();
    call(env, CreateSessionFromArray, ortEnv, static_cast<const void*>(model.Data()), model.ByteLength(), options.get(), &made);
    if (library.IsString()) domainAdded = true;
    core_->session.reset(made);
    inputs_ = names(env, SessionGetInputCount, SessionGetInputName);
    outputs_ = names(env, SessionGetOutputCount, SessionGetOutputName);
  }

 private:
  /** possible() returns whether ONNX Runtime is loaded and supports API_VERSION. */
  static Napi::Value possible(const Napi::CallbackInfo& info) { return Napi::Boolean::New(info.Env(), table() != nullptr); }

  /** free(memory) frees device memory before the garbage collector would. */
  static void free(const Napi::CallbackInfo& info) {
    DeviceMemory* const memory = deviceMemoryOf(info[0]);
    if (memory == nullptr) throw Napi::TypeError::New(info.Env(), "only device memory can be freed");
    memory->tensor.reset();
  }

  /** address(memory, offset, bytes) returns the address of a range of device memory as a BigInt. */
  static Napi::Value address(const Napi::CallbackInfo& info) {
    const Napi::Env env = info.Env();
    const DeviceMemory* const memory = deviceMemoryOf(info[0]);
    if (memory == nullptr) throw Napi::TypeError::New(env, "only device memory has an address");
    const double offset = info[1].ToNumber().DoubleValue();
    const double bytes = info[2].ToNumber().DoubleValue();
    if (!memory->tensor || !(offset >= 0 && bytes >= 0 && offset + bytes <= static_cast<double>(memory->bytes)))
      throw Napi::RangeError::New(env, "the range is outside the device memory, or that has been freed");
    void* start = nullptr;
    call(env, GetTensorMutableData, memory->tensor.get(), &start);
    return Napi::BigInt::New(env, uint64_t{reinterpret_cast<uintptr_t>(start)} + static_cast<uint64_t>(offset));
  }

  /**
   * Gives the process one arena on its GPU. An arena keeps what it has freed, so the peaks of separate ones would add up.
   *
   * The arena is borrowed from a trivial session and registered behind a plain allocator. If ONNX Runtime knew it as an arena, it would tie
   * the memory of a run to that run's stream, and never release it if the run fails. No smaller batch could then follow one that is too large.
   */
  static void registerCudaArena(Napi::Env env, void* ortEnv) {
    struct Allocator {
      uint32_t version;
      void* (*allocate)(Allocator*, size_t);
      void (*free)(Allocator*, void*);
      const void* (*location)(const Allocator*);
      /** The functions of later versions. */
      void* unused[8];
    };
    static Allocator* arena = nullptr;
    static void* location = nullptr;
    static Allocator shared = {1,
                               [](Allocator*, size_t bytes) { return arena->allocate(arena, bytes); },
                               [](Allocator*, void* memory) { arena->free(arena, memory); },
                               [](const Allocator*) -> const void* { return location; },
                               {}};
    static bool registered = false;
    if (registered) return;
    // An ONNX model that computes y = Identity(x).
    constexpr char MODEL[] = "\x08\x08\x3a\x2b\x0a\x10\x0a\x01x\x12\x01y\x22\x08Identity\x12\x01g"
                             "\x5a\x09\x0a\x01x\x12\x04\x0a\x02\x08\x01\x62\x09\x0a\x01y\x12\x04\x0a\x02\x08\x01\x42\x02\x10\x0d";
    void* made = nullptr;
    call(env, CreateSessionOptions, &made);
    const Owned<ReleaseSessionOptions> options(made);
    call(env, SetIntraOpNumThreads, options.get(), 1);
    call(env, CreateCUDAProviderOptions, &made);
    const Owned<ReleaseCUDAProviderOptions> settings(made);
    const std::string limit = std::to_string(arenaLimit());
    const char* const key = "gpu_mem_limit";
    const char* const value = limit.c_str();
    call(env, UpdateCUDAProviderOptions, settings.get(), &key, &value, size_t{1});
    call(env, SessionOptionsAppendExecutionProvider_CUDA_V2, options.get(), static_cast<const void*>(settings.get()));
    // The session, its arena and the location stay until the process ends, as the environment does.
    call(env, CreateSessionFromArray, ortEnv, static_cast<const void*>(MODEL), sizeof MODEL - 1, options.get(), &made);
    call(env, CreateMemoryInfo, "Cuda", OrtDeviceAllocator, 0, OrtMemTypeDefault, &location);
    call(env, CreateAllocator, made, location, &arena);
    call(env, RegisterAllocator, ortEnv, &shared);
    registered = true;
  }

  /** The shared arena hands out memory that a running kernel may still use, so only one thread at a time may work with it. */
  std::unique_lock<std::mutex> lockArena() const {
    static std::mutex mutex;
    return isCuda_ ? std::unique_lock(mutex) : std::unique_lock<std::mutex>();
  }

  /** Adds an execution provider that takes precedence over the CPU. It uses the first device that is visible to this process. */
  static void append(Napi::Env env, void* options, const std::string& provider, bool deterministic) {
    if (provider == "cuda") {
      void* made = nullptr;
      call(env, CreateCUDAProviderOptions, &made);
      const Owned<ReleaseCUDAProviderOptions> settings(made);
      if (deterministic) {
        // The search is named, so that a release whose default times the convolution algorithms cannot make their choice vary.
        const char* const keys[] = {"cudnn_conv_algo_search", "use_tf32"};
        const char* const values[] = {"HEURISTIC", "0"};
        call(env, UpdateCUDAProviderOptions, settings.get(), &keys[0], &values[0], size_t{2});
      }
      call(env, SessionOptionsAppendExecutionProvider_CUDA_V2, options, static_cast<const void*>(settings.get()));
    } else if (provider == "webgpu") {
      const char* const* const none = nullptr;
      call(env, SessionOptionsAppendExecutionProvider, options, "WebGPU", none, none, size_t{0});
    } else if (provider != "cpu") {
      throw Napi::Error::New(env, "unsupported execution provider: " + provider);
    }
  }

  Napi::Value inputNames(const Napi::CallbackInfo& info) { return listOf(info.Env(), inputs_); }
  Napi::Value outputNames(const Napi::CallbackInfo& info) { return listOf(info.Env(), outputs_); }

  /** Returns the OrtMemoryInfo of each input or output, which says where the session reads or writes it. The session owns them. */
  std::vector<const void*> locations(Napi::Env env, Function function, size_t count) {
    std::vector<const void*> found(count);
    if (count > 0) call(env, function, core_->session.get(), found.data(), count);
    return found;
  }

  bool isDevice(const void* location) const {
    int type = OrtMemoryInfoDeviceType_CPU;
    if (location != nullptr) plain<void>(MemoryInfoGetDeviceType, location, &type);
    return cpuOnly_ || type != OrtMemoryInfoDeviceType_CPU;
  }

  /** onDevice() lists the inputs and outputs that the session reads or writes on its device. */
  Napi::Value onDevice(const Napi::CallbackInfo& info) {
    const Napi::Env env = info.Env();
    std::vector<std::string> found;
    const auto add = [&](Function function, const std::vector<std::string>& names) {
      const auto places = locations(env, function, names.size());
      for (size_t i = 0; i < names.size(); i++) {
        if (isDevice(places[i])) found.push_back(names[i]);
      }
    };
    add(SessionGetMemoryInfoForInputs, inputs_);
    add(SessionGetMemoryInfoForOutputs, outputs_);
    return listOf(env, found);
  }

  /** allocate(bytes) returns memory in the place where the session writes its first output. */
  Napi::Value allocate(const Napi::CallbackInfo& info) {
    const Napi::Env env = info.Env();
    const int64_t bytes = info[0].IsNumber() ? info[0].As<Napi::Number>().Int64Value() : -1;
    if (bytes < 0) throw Napi::TypeError::New(env, "the size of device memory must be a number of bytes");
    const auto lock = lockArena();
    void* made = nullptr;
    if (!core_->allocator) {
      const void* const location = locations(env, SessionGetMemoryInfoForOutputs, outputs_.size()).at(0);
      if (!isDevice(location)) throw Napi::Error::New(env, "the session's first output is not on its device");
      call(env, CreateAllocator, core_->session.get(), location, &made);
      core_->allocator.reset(made);
    }
    call(env, CreateTensorAsOrtValue, core_->allocator.get(), &bytes, size_t{1}, ONNX_TENSOR_ELEMENT_DATA_TYPE_UINT8, &made);
    return handleOf(env, core_, Tensor(made), static_cast<size_t>(bytes));
  }

  /** endProfiling() writes the profile and returns the path of its file. */
  Napi::Value endProfiling(const Napi::CallbackInfo& info) {
    const Napi::Env env = info.Env();
    char* text = nullptr;
    call(env, SessionEndProfiling, core_->session.get(), hostAllocator(env), &text);
    const std::string path = text;
    call(env, AllocatorFree, hostAllocator(env), static_cast<void*>(text));
    return Napi::String::New(env, path);
  }

  /** run(feeds, fetches, keep) returns the outputs for which `fetches` provides no memory. */
  Napi::Value run(const Napi::CallbackInfo& info) {
    const auto lock = lockArena();
    try {
      return runLocked(info);
    } catch (...) {
      // A run that fails does not wait for its kernels, whose memory is already back in the arena.
      if (isCuda_) cuda("cuCtxSynchronize");
      throw;
    }
  }

  Napi::Value runLocked(const Napi::CallbackInfo& info) {
    const Napi::Env env = info.Env();
    if (!info[0].IsObject() || !info[1].IsObject()) throw Napi::TypeError::New(env, "feeds and fetches must be objects that map names to tensors");
    const auto feeds = info[0].As<Napi::Object>();
    const auto fetches = info[1].As<Napi::Object>();
    std::vector<Tensor> values;
    std::vector<const char*> names;
    std::vector<void*> given;
    for (const std::string& name : inputs_) {
      values.push_back(tensor(feeds.Get(name), name));
      given.push_back(values.back().get());
      names.push_back(name.c_str());
    }
    const size_t inputs = given.size();
    bool allocates = false;
    for (const std::string& name : outputs_) {
      const Napi::Value place = fetches.Get(name);
      allocates |= place.IsNull();
      values.push_back(place.IsNull() ? Tensor() : tensor(place, name));
      given.push_back(values.back().get());
      names.push_back(name.c_str());
    }
    if (allocates && info[2].ToBoolean()) return runKeeping(env, given);
    call(env, Run, core_->session.get(), static_cast<void*>(nullptr), names.data(), given.data(), inputs, names.data() + inputs, outputs_.size(),
         given.data() + inputs);
    auto made = Napi::Object::New(env);
    for (size_t i = 0; i < outputs_.size(); i++) {
      if (!values[inputs + i]) made.Set(outputs_[i], describe(env, Tensor(given[inputs + i]), false));
    }
    return made;
  }

  /** Runs with an I/O binding, which can leave an output of unknown shape on the device. `given` has the inputs and then the outputs. */
  Napi::Value runKeeping(Napi::Env env, const std::vector<void*>& given) {
    void* made = nullptr;
    call(env, CreateIoBinding, core_->session.get(), &made);
    const Owned<ReleaseIoBinding> binding(made);
    for (size_t i = 0; i < inputs_.size(); i++) call(env, BindInput, binding.get(), inputs_[i].c_str(), given[i]);
    void* const* const places = given.data() + inputs_.size();
    const auto produced = locations(env, SessionGetMemoryInfoForOutputs, outputs_.size());
    for (size_t i = 0; i < outputs_.size(); i++) {
      if (places[i] != nullptr) call(env, BindOutput, binding.get(), outputs_[i].c_str(), places[i]);
      else call(env, BindOutputToDevice, binding.get(), outputs_[i].c_str(), isDevice(produced[i]) ? produced[i] : memory_.get());
    }
    call(env, SynchronizeBoundInputs, binding.get());
    call(env, RunWithBinding, core_->session.get(), static_cast<void*>(nullptr), binding.get());
    void** list = nullptr;
    size_t count = 0;
    call(env, GetBoundOutputValues, binding.get(), hostAllocator(env), &list, &count);
    std::vector<Tensor> results;
    for (size_t i = 0; i < count; i++) results.emplace_back(list[i]);
    call(env, AllocatorFree, hostAllocator(env), static_cast<void*>(list));
    auto outputs = Napi::Object::New(env);
    for (size_t i = 0; i < count; i++) {
      if (places[i] == nullptr) outputs.Set(outputs_[i], describe(env, std::move(results[i]), isDevice(produced[i])));
    }
    return outputs;
  }

  /** Creates a tensor that uses the caller's memory, which is a typed array or device memory. */
  Tensor tensor(const Napi::Value& value, const std::string& name) {
    const Napi::Env env = value.Env();
    const auto wrong = [&](const char* what) { return Napi::TypeError::New(env, "tensor " + name + ": " + what); };
    if (!value.IsObject()) throw wrong("it is missing");
    const auto object = value.As<Napi::Object>();
    const Napi::Value data = object.Get("data");
    const Napi::Value dims = object.Get("dims");
    const std::string type = object.Get("type").ToString();
    const ElementType* element = nullptr;
    for (const ElementType& one : ELEMENT_TYPES) {
      if (type == one.name) element = &one;
    }
    const DeviceMemory* const device = deviceMemoryOf(data);
    if (element == nullptr || !(data.IsTypedArray() || device != nullptr) || !dims.IsArray())
      throw wrong("it needs a numeric type, a typed array and a shape");
    const auto list = dims.As<Napi::Array>();
    std::vector<int64_t> shape;
    double size = 1;
    for (uint32_t i = 0; i < list.Length(); i++) {
      const double dimension = list.Get(i).ToNumber().DoubleValue();
      if (!(dimension >= 0 && dimension <= 9007199254740991)) throw wrong("its shape must contain only non-negative numbers");
      shape.push_back(static_cast<int64_t>(dimension));
      size *= dimension;
    }
    size_t bytes = 0;
    void* memory = nullptr;
    const void* location = memory_.get();
    if (device != nullptr) {
      if (!device->tensor) throw wrong("its device memory has been freed");
      call(env, GetTensorMutableData, device->tensor.get(), &memory);
      call(env, GetTensorMemoryInfo, device->tensor.get(), &location);
      bytes = device->bytes;
    } else {
      napi_typedarray_type array;
      size_t length = 0;
      if (napi_get_typedarray_info(env, data, &array, &length, &memory, nullptr, nullptr) != napi_ok || array != element->array)
        throw wrong("its data does not match its type");
      bytes = length * element->bytes;
    }
    if (size * static_cast<double>(element->bytes) != static_cast<double>(bytes)) throw wrong("its data length does not match its shape");
    void* made = nullptr;
    call(env, CreateTensorWithDataAsOrtValue, location, memory, bytes, static_cast<const int64_t*>(shape.data()), shape.size(), element->number, &made);
    return Tensor(made);
  }

  /** Turns an output into { type, dims, data }, where `data` is its device memory or else a copy of it. */
  Napi::Value describe(Napi::Env env, Tensor value, bool onDevice) {
    void* made = nullptr;
    call(env, GetTensorTypeAndShape, value.get(), &made);
    const Owned<ReleaseTensorTypeAndShapeInfo> info(made);
    int type = 0;
    size_t rank = 0;
    call(env, GetTensorElementType, info.get(), &type);
    call(env, GetDimensionsCount, info.get(), &rank);
    std::vector<int64_t> shape(rank);
    call(env, GetDimensions, info.get(), shape.data(), rank);
    auto dims = Napi::Array::New(env, rank);
    size_t size = 1;
    for (uint32_t i = 0; i < rank; i++) {
      dims[i] = static_cast<double>(shape[i]);
      size *= static_cast<size_t>(shape[i]);
    }
    for (const ElementType& element : ELEMENT_TYPES) {
      if (element.number != type) continue;
      auto tensor = Napi::Object::New(env);
      tensor["type"] = element.name;
      tensor["dims"] = dims;
      if (onDevice) {
        tensor["data"] = handleOf(env, core_, std::move(value), size * element.bytes);
        return tensor;
      }
      void* memory = nullptr;
      call(env, GetTensorMutableData, value.get(), &memory);
      auto buffer = Napi::ArrayBuffer::New(env, size * element.bytes);
      if (size > 0) std::memcpy(buffer.Data(), memory, size * element.bytes);
      napi_value data = nullptr;
      if (napi_create_typedarray(env, element.array, size, buffer, 0, &data) != napi_ok) break;
      tensor["data"] = Napi::Value(env, data);
      return tensor;
    }
    throw Napi::Error::New(env, "an output has a non-numeric element type");
  }

  static void* hostAllocator(Napi::Env env) {
    void* allocator = nullptr;
    call(env, GetAllocatorWithDefaultOptions, &allocator);
    return allocator;
  }

  std::vector<std::string> names(Napi::Env env, Function count, Function name) {
    void* const allocator = hostAllocator(env);
    size_t length = 0;
    call(env, count, static_cast<const void*>(core_->session.get()), &length);
    std::vector<std::string> found;
    for (size_t i = 0; i < length; i++) {
      char* text = nullptr;
      call(env, name, static_cast<const void*>(core_->session.get()), i, allocator, &text);
      found.emplace_back(text);
      call(env, AllocatorFree, allocator, static_cast<void*>(text));
    }
    return found;
  }

  static Napi::Value listOf(Napi::Env env, const std::vector<std::string>& names) {
    auto list = Napi::Array::New(env, names.size());
    for (uint32_t i = 0; i < names.size(); i++) list[i] = names[i];
    return list;
  }

  Owned<ReleaseMemoryInfo> memory_;
  std::shared_ptr<Core> core_ = std::make_shared<Core>();
  /** With only the CPU provider, the host counts as the device. */
  bool cpuOnly_ = true;
  bool isCuda_ = false;
  std::vector<std::string> inputs_;
  std::vector<std::string> outputs_;
};

}  // namespace

void exportSession(Napi::Env env, Napi::Object exports) { exports["Session"] = Session::define(env); }

}  // namespace gradmesh
#endif
