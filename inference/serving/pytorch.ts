/** Serves the module of a PyTorch run. Its file declares no inputs or outputs, so they follow from the data that it was trained on. */
import pLimit from 'p-limit'
import { InvalidParametersError } from '../../common/index.ts'
import { sampleSize, type Tensor } from '../../datasets/index.ts'
import { type ModuleArgument, PytorchModel, type PytorchModelInit } from '../pytorch-model.ts'
import { interpret } from '../scores.ts'
import type { OutputTensor, TensorInfo } from '../types.ts'
import { type ElementType, fromRaw, type Tensors, toRaw } from './tensors.ts'
import { SIGNATURE_VERSION, type Signature } from './types.ts'

const SCORES = 'scores'
const TRIAL_SAMPLES = 2
/** The size in a trial of an axis whose size varies. */
const TRIAL_LENGTH = 8

/** The element types in which requests give the arguments of these PyTorch types. Other integers are int64, and other numbers float32. */
const ELEMENT_TYPES: Record<string, string | undefined> = { bool: 'bool', uint8: 'uint8', int8: 'int8', int16: 'int16', int32: 'int32' }

type Init = Omit<PytorchModelInit, 'spec' | 'ownData'>

/** A module in its Python process. */
export class ServedModule {
  readonly #model: PytorchModel
  readonly #inputs: TensorInfo[]
  readonly #arguments: ModuleArgument[] | undefined
  readonly #inTurn = pLimit(1)
  readonly #broken = Promise.withResolvers<Error>()

  private constructor(model: PytorchModel, inputs: TensorInfo[], own: ModuleArgument[] | undefined) {
    this.#model = model
    this.#arguments = own
    this.#inputs = inputs
  }

  static async open(init: Init, { inputs, pytorch }: Signature): Promise<ServedModule> {
    return new ServedModule(await openModel(init), inputs, pytorch?.arguments)
  }

  /**
   * Loads a module and tries it on a batch.
   *
   * @param name - the run's name in messages
   * @throws InvalidParametersError if the module cannot be served
   */
  static async inspect(init: Init, name: string, loss: string | undefined): Promise<Signature> {
    const { description, settings } = init.run
    // With a log, an error is one line.
    const model = await openModel({ ...init, log: () => {}, isTrial: true })
    try {
      const own = description === undefined ? await model.ownArguments() : undefined
      const tried = own?.map(argument => inputOf(argument, name)) ?? description!.inputs
      // The first samples of a dataset do not show which sizes vary, so the module checks the sizes itself.
      const inputs = tried.map(({ name, type, shape }) => ({ name, type, shape: [-1, ...shape.map(size => (own ? -1 : size))] }))
      const { scores } = await new ServedModule(model, inputs, own).run(onesOf(tried)).catch(error => {
        if (!(error instanceof InvalidParametersError)) throw error
        const advice = 'change forward() to return scores for them without labels, and train it again'
        throw new InvalidParametersError(
          `${name} cannot be served, because a trial with ones as inputs failed: ${error.message}; ${advice}`,
          { cause: error }
        )
      })
      const varies = inputs.some(({ shape }) => shape.includes(-1, 1))
      const classAxis = scores!.shape.length === 3 ? 2 : 1
      const shape = scores!.shape.map((size, axis) => (axis === 0 || (varies && axis !== classAxis) ? -1 : size))
      const interpretation = interpret({ scores: scores! }, description ?? {}, loss)
      const outputs = [{ name: SCORES, type: 'float32', shape }]
      const pytorch = { settings, arguments: own }
      return { version: SIGNATURE_VERSION, inputs, outputs, scores: SCORES, interpretation, description, pytorch }
    } finally {
      await model.close()
    }
  }

  /** Resolves with the cause once the Python process has to be replaced. */
  get broken(): Promise<Error> {
    return this.#broken.promise
  }

  /** @throws InvalidParametersError if the module raises an exception */
  run(given: Tensors): Promise<Record<string, OutputTensor>> {
    return this.#inTurn(async () => {
      // A module may take its inputs by position, and a request lists them in any order.
      const inputs = Object.fromEntries(this.#inputs.map(({ name }) => [name, sharedForm(name, fromRaw(given[name]!))]))
      const counts = new Set(Object.values(inputs).map(({ shape }) => shape[0]!))
      if (counts.size > 1)
        throw new InvalidParametersError(`the inputs have ${[...counts].join(' and ')} samples; give all the same number`)
      const [count = 0] = counts
      const labels = { data: new Int32Array(count), shape: [count] }
      const { outputs } = await this.#model.run({ count, ids: new Uint32Array(count), inputs, labels }, this.#arguments).catch(error => {
        // After a failed assertion in a kernel, such as that of an index, CUDA refuses all further work of the process.
        const isBroken = !(error instanceof InvalidParametersError) || /device-side assert/.test(error.message)
        // The request gets its answer first.
        if (isBroken) setImmediate(() => this.#broken.resolve(error))
        throw error
      })
      if (outputs[SCORES]!.shape[0] === count) return outputs
      throw new InvalidParametersError(`the module's scores have the shape [${outputs[SCORES]!.shape.join(', ')}] for ${count} samples`)
    })
  }
}

function openModel(init: Init): Promise<PytorchModel> {
  // The arguments say more about the types than the description of the file's dataset does.
  const settings = { ...init.run.settings, ownInputs: undefined }
  // Reading weights for each request is slow, so a replica of a split model keeps as many as fit.
  if (settings.parts !== undefined) settings.parts = 'auto'
  return PytorchModel.open({ ...init, run: { ...init.run, settings }, spec: { task: 'predict' }, ownData: false })
}

/** Returns an argument's input, with the shape of one sample. @throws InvalidParametersError if a request cannot hold it */
function inputOf({ name, dtype, shape }: ModuleArgument, run: string): TensorInfo {
  if (dtype === undefined || shape === undefined) {
    const advice = 'let collate() give one such tensor for each argument of forward(), and train it again'
    throw new InvalidParametersError(
      `${run} cannot be served, because its input '${name}' is not a tensor with a row per sample; ${advice}`
    )
  }
  return { name, type: ELEMENT_TYPES[dtype] ?? (dtype.includes('int') ? 'int64' : 'float32'), shape }
}

/** Ones are valid as tokens, masks and lengths. */
function onesOf(inputs: TensorInfo[]): Tensors {
  const tensorOf = ({ name, type, shape: sample }: TensorInfo) => {
    const shape = [TRIAL_SAMPLES, ...sample.map(size => (size === -1 ? TRIAL_LENGTH : size))]
    return toRaw(name, type as ElementType, shape, new Float32Array(sampleSize(shape)).fill(1))
  }
  return Object.fromEntries(inputs.map(input => [input.name, tensorOf(input)]))
}

/** The Python process maps float32 and int32. @throws InvalidParametersError if an integer is too large */
function sharedForm(name: string, { type, shape, data }: OutputTensor): Tensor {
  const converted = fromRaw(toRaw(name, type === 'float32' ? 'float32' : 'int32', shape, data))
  return { data: converted.data as Tensor['data'], shape }
}
