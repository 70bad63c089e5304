import { CrashedError, type GradmeshError, InvalidParametersError } from '../../common/index.ts'
import { outOfMemoryMessage } from '../spec/failure-message.ts'

/** Messages about memory or about the device. The same batch may succeed later, or on another machine. */
const RESOURCE_FAILURE =
  /bad_alloc|alloc(ate|ation)|out of memory|available memory|\b(cuda|cudnn|cublas|webgpu)\w* (failure|error)|device (is |was )?lost/i
/** Those of them that say that a device is full: from ONNX Runtime's arena, from CUDA and Vulkan, and from cuBLAS and cuDNN. */
const DEVICE_FULL = /failed to allocate memory|available memory of|out.of.(device.)?memory|_ALLOC(ATION)?_FAILED/i
/** An operator rejected its inputs. The groups are the operator, the name of the node and the reason. */
const OPERATOR_FAILURE = /^.*returned while running (\S+) node\. Name:'(.*?)' Status Message: (.*)$/s
/** A tensor does not have the shape that the graph declares. */
const SHAPE_FAILURE = /invalid (dimensions|rank) for|shape mismatch|shape verification failed/i
const INDEX_OUT_OF_RANGE = /idx=(-?\d+) must be within the inclusive range \[-?\d+,(\d+)\]/
const RESHAPE = /Input shape:\{(.*?)\}, requested shape:\{(.*?)\}/

/**
 * Turns a message of ONNX Runtime into an error that says whether a retry can help.
 *
 * Operators are deterministic, so one that rejects a batch rejects it on every trainer and after every restart. That is an
 * `InvalidParametersError`. Any other failure, including one that is not recognized, is a retryable `CrashedError`.
 *
 * @param batch - describes the batch for the user, such as "a training batch of 32 samples"
 * @param onDevice - whether the batch was computed on a GPU, so that a lack of memory gets the message that `isOutOfMemory` recognizes
 */
export function engineError(message: string, batch: string, onDevice = false): GradmeshError {
  if (onDevice && DEVICE_FULL.test(message)) return new CrashedError(outOfMemoryMessage(`on ${batch}`))
  const [, operator, node, status = message] = OPERATOR_FAILURE.exec(message) ?? []
  const reason = withoutInternals(status)
  const place = operator === undefined ? '' : node === '' ? `in a ${operator} node, ` : `in ${operator} node '${node}', `
  const deterministic = !RESOURCE_FAILURE.test(status) && (operator !== undefined || SHAPE_FAILURE.test(status))
  if (!deterministic) return new CrashedError(`the engine failed on ${batch}: ${place}${reason}`)
  return new InvalidParametersError(`the model cannot process ${batch}: ${place}${withAdvice(reason)}`)
}

/** Removes the C++ source location, function signature and failed condition with which ONNX Runtime starts its messages. */
export function withoutInternals(message: string): string {
  const located = /(?:\S*\/)?[\w-]+\.(?:cc|cu|cpp|h):\d+ /g
  const last = [...message.matchAll(located)].at(-1)
  let text = message
  if (last !== undefined) {
    const rest = message.slice(last.index + last[0].length)
    // The location is followed by a failed condition, by a whole signature, or by the bare name of the function.
    const internals =
      /^.* was false\. ?/s.exec(rest) ??
      /^.*::[^(]*\((?:[^()]|\([^()]*\))*\)(?: const)?(?: \[with .*?\])? ?/s.exec(rest) ??
      /^\S+ /.exec(rest)
    text = message.slice(0, last.index).replace(/(?:\S*\/)?[\w-]+\.(?:cc|cu|cpp|h):\d+ .*/s, '') + rest.slice(internals?.[0].length ?? 0)
  }
  const plain = text.replaceAll('std::bad_alloc', 'out of memory').replace(/\s+/g, ' ').trim().replace(/\.$/, '')
  return plain === '' ? 'the inputs are not valid' : plain.slice(0, 500)
}

export function outOfRangeMessage(index: number | string, entries: number): string {
  return `index ${index} is out of range for a table of ${entries} entries; correct the ids in the data, or enlarge the table`
}

function withAdvice(reason: string): string {
  const [, index, highest] = INDEX_OUT_OF_RANGE.exec(reason) ?? []
  if (index !== undefined) return outOfRangeMessage(index, Number(highest) + 1)
  const [, from, to] = RESHAPE.exec(reason) ?? []
  if (from !== undefined) {
    return `a tensor of shape [${from}] cannot be reshaped to [${to}]; if the shape fixes the batch size, export the model with a dynamic batch dimension`
  }
  return `${reason}; check that the model fits the data and accepts any batch size`
}
