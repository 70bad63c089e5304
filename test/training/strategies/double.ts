import { type Arenas, type ArithmeticEffect, view } from '../../../training/strategies/index.ts'

/** The arithmetic effects in float64. They match the kernels, apart from rounding. */
export function carryOutDouble(effect: ArithmeticEffect, arenas: Arenas): void {
  const into = view(arenas, effect.into)
  if (effect.type === 'fill') {
    into.fill(effect.value)
    return
  }
  if (effect.type === 'offset') {
    for (let i = 0; i < into.length; i++) into[i] += effect.value
    return
  }
  if (!('from' in effect)) throw new Error(`no ${effect.type} in double precision`)
  const from = view(arenas, effect.from).slice()
  const by = 'by' in effect ? view(arenas, effect.by).slice() : from
  for (let i = 0; i < into.length; i++) {
    const b = by[by.length === 1 ? 0 : i]
    switch (effect.type) {
      case 'copy':
        into[i] = from[i]
        break
      case 'reduce':
        into[i] += from[i]
        break
      case 'blend':
        into[i] += effect.factor * (from[i] - into[i])
        break
      case 'combine':
        into[i] = effect.alpha * into[i] + effect.beta * from[i]
        break
      case 'root':
        into[i] = Math.sqrt(Math.max(0, from[i]) + effect.epsilon)
        break
      case 'multiply':
        into[i] = from[i] * b
        break
      case 'divide':
        into[i] = b === 0 ? 0 : from[i] / b
    }
  }
}
