import {
  createSupervision,
  type RestartPolicy,
  type SupervisionEvent,
  supervisionStep
} from '../../../actors/activation/supervision-core.ts'
import type { Boot } from '../../../mesh/simulation/index.ts'

export interface SupervisionProgramOptions {
  /** A broken variant that replaces the real step, for a checker to catch. */
  step?: typeof supervisionStep
}

export const policy: RestartPolicy = { intensity: 4, window: 10_000, backoff: 100 }

/**
 * A node that supervises one process, which exits on command and sometimes by itself. The checkers observe `exited`, `started` and
 * `given-up`, timed by the node's own clock.
 */
export function supervisionProgram({ step = supervisionStep }: SupervisionProgramOptions = {}): Boot {
  return host => {
    const state = createSupervision(policy)
    const run = (event: SupervisionEvent) => {
      for (const effect of step(state, event, { now: host.now(), random: host.random })) {
        if (effect.type === 'setTimer') host.setTimer(effect.id, effect.delay)
        else if (effect.type === 'cancelTimer') host.cancelTimer(effect.id)
        else if (effect.type === 'start') begin()
        else if (effect.type === 'giveUp') host.observe('given-up', { clock: host.now() })
      }
    }
    let up = false
    const exit = () => {
      if (!up) return
      up = false
      host.observe('exited', { clock: host.now(), bootCount: host.bootCount })
      run({ type: 'exited', reason: 'it crashed' })
    }
    const begin = () => {
      up = true
      host.observe('started', { clock: host.now(), bootCount: host.bootCount })
      if (host.random.float() < 0.2) host.later(host.random.float() * 300, exit)
    }
    begin()
    return {
      receive() {},
      timer: id => run({ type: 'timer', id }),
      command: exit
    }
  }
}
