import { choiceOption, numberOption } from '../../exchange/options.ts'
import type { StrategyEffect } from '../../exchange/strategy.ts'
import { rounds } from '../../toolkit/rounds.ts'

interface BmufOptions {
  /** The block momentum η. The default is 1 − 1/N. */
  momentum: number | undefined
  /** The block learning rate ζ. */
  rate: number
  nesterov: boolean
}

/**
 * Blockwise model-update filtering. With W̄ the mean after `h` local steps:
 *
 *     G = W̄ − W;  Δ ← ηΔ + ζG;  W ← W + Δ
 *
 * The classical form continues from W, and the Nesterov form from W + ηΔ. As in the paper, G is then measured from where the round began,
 * because measuring from W would count ηΔ twice. With η = 0 and ζ = 1 this is local SGD. The last round ends at W itself, with Δ = 0.
 *
 * Options: `h`; `block-momentum` η, 1 − 1/N by default; `block-rate` ζ; `form`, classical or nesterov; `algorithm`.
 *
 * BlockMomentumSGD.h in microsoft/CNTK has the same classical form at η = 1 − 1/N. At another η, its rate is N(1 − η)ζ. Its Nesterov form
 * keeps each look-ahead in W, and it can reset the local momentum in each round.
 *
 * @see Chen & Huo 2016, Scalable training of deep learning machines by incremental block training
 */
export const bmuf = rounds<BmufOptions>({
  name: 'bmuf',
  h: 8,
  known: ['block-momentum', 'block-rate', 'form'],
  options: options => ({
    momentum:
      options['block-momentum'] === undefined ? undefined : numberOption('bmuf', options, 'block-momentum', 0, { from: 0, below: 1 }),
    rate: numberOption('bmuf', options, 'block-rate', 1, { above: 0, to: 10 }),
    nesterov: choiceOption('bmuf', options, 'form', ['classical', 'nesterov']) === 'nesterov'
  }),
  momentum: true,
  update({ momentum, rate, nesterov }, { anchor, mean, momentum: delta, parameters, ranks, last }) {
    // Store ηΔ instead of Δ. η depends on the world size, and the next round must subtract the same look-ahead even if that size changes.
    const eta = momentum ?? 1 - 1 / ranks
    const add = (factor: number): StrategyEffect => ({ type: 'combine', into: parameters, from: delta, alpha: 1, beta: factor })
    const effects: StrategyEffect[] = [{ type: 'copy', into: parameters, from: anchor }]
    if (nesterov) effects.push(add(-1))
    effects.push({ type: 'combine', into: delta, from: mean, alpha: 1, beta: rate }, add(1))
    effects.push({ type: 'combine', into: delta, from: delta, alpha: eta, beta: 0 })
    if (nesterov && !last) effects.push(add(1))
    if (last) effects.push({ type: 'fill', into: delta, value: 0 })
    return effects
  }
})
