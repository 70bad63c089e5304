import { z } from 'zod'
import { type ActorType, actor, call } from '../actors/index.ts'
import type { LoadedModel, ModelSources } from './loaded-model.ts'
import { Model } from './model-actor-type.ts'
import type { InputTensor } from './types.ts'

const numbers = z.custom<InputTensor['data']>(
  value => (ArrayBuffer.isView(value) && 'length' in value) || (Array.isArray(value) && value.every(item => typeof item === 'number')),
  'expected a typed array or an array of numbers'
)
const tensors = z.record(z.string(), z.object({ data: numbers, shape: z.array(z.int().nonnegative()) }))

/** Returns the implementation of {@link Model}. */
export function modelActor(sources: ModelSources): ActorType<any> {
  return actor(Model.name, {
    create: async ({ key }): Promise<LoadedModel> => (await import('./loaded-model.ts')).LoadedModel.load(sources, key),
    destroy: (model: LoadedModel) => model.close(),
    calls: {
      describe: ({ state }) => state.signature,
      run: call(tensors, async ({ state, passivate }, inputs) => {
        try {
          return await (state as LoadedModel).run(inputs)
        } finally {
          // The next call loads the model again.
          if ((state as LoadedModel).hasEnded) passivate()
        }
      })
    }
  })
}
