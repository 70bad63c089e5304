/**
 * A durable workflow that trains three models and serves the best. If its node dies, it continues on another with the same jobs.
 *
 *     mesh deploy best-model.ts
 *     mesh policy --jobs search --add
 *     mesh call search/first start '"digits"'
 *     mesh call search/first status
 */
import { actor, Model, Training } from 'gradmesh'
import { z } from 'zod'

const LEARNING_RATES = [0.0001, 0.02, 0.001]
const ENDED = ['done', 'failed', 'stopped', 'skipped']
const trial = z.object({ lr: z.number(), job: z.string(), state: z.string(), accuracy: z.number() })

export const Search = actor('search', {
  state: z.object({ trials: z.array(trial).default([]), best: trial.optional() }),
  private: ['advance'],
  calls: {
    start: ({ schedule }, data: string) => schedule('next', { after: 0, call: 'advance', argument: data }),

    async advance({ state, at, schedule }, data: string) {
      for (const [i, lr] of LEARNING_RATES.entries()) {
        // However often this turn runs, each name stands for one job.
        const training = at(Training, `lr-${lr}`)
        const job = await training.call('submit', { model: 'mlp', data, lr, epochs: 3, trainers: 1 }, { deadline: 60_000 })
        const status = await training.call('status')
        state.trials[i] = { lr, job, state: status.state, accuracy: status.accuracy ?? 0 }
      }
      if (state.trials.every(({ state }) => ENDED.includes(state))) {
        const done = state.trials.filter(({ state }) => state === 'done')
        state.best = done.sort((a, b) => b.accuracy - a.accuracy)[0]
      } else {
        schedule('next', { after: 2000, call: 'advance', argument: data })
      }
    },

    status: ({ state }) => state,

    /** Returns the digit in an image of 28 by 28 values from 0 to 1. */
    async classify({ state, at }, pixels: Float32Array | number[]) {
      if (state.best === undefined) throw new Error('no model is ready; call status to see the jobs')
      const model = at(Model, state.best.job)
      const patiently = { idempotent: true, deadline: 60_000 }
      const { inputs, outputs } = await model.call('describe', null, patiently)
      const result = await model.call('run', { [inputs[0].name]: { data: pixels, shape: [1, 1, 28, 28] } }, patiently)
      const scores = result[outputs[0].name].data as Float32Array
      return scores.indexOf(Math.max(...scores))
    }
  }
})
