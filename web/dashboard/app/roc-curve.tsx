// Draws the ROC curve of a test.
import type { VNode } from 'preact'
import { Card, colorOf } from './components.tsx'
import { number, percent } from './format.ts'

const SIZE = 240
const TICKS = [0, 0.25, 0.5, 0.75, 1]

export function RocCurve({ roc, auc, positive }: { roc: [number, number][]; auc: number | undefined; positive: string }): VNode {
  const x = (rate: number): number => rate * SIZE
  const y = (rate: number): number => (1 - rate) * SIZE
  const grid = TICKS.map(tick => `M0 ${y(tick)}H${SIZE}M${x(tick)} 0V${SIZE}`).join('')
  return (
    <Card title="ROC curve" aside={<small>{`AUC ${number(auc)}, with ${positive} as the positive class`}</small>}>
      <svg class="roc" viewBox={`-52 -12 ${SIZE + 76} ${SIZE + 56}`} role="img" aria-label="The true against the false positive rate">
        <path d={`${grid}M0 ${SIZE}L${SIZE} 0`} />
        {TICKS.map(tick => (
          <g key={tick}>
            <text x={x(tick)} y={SIZE + 16} text-anchor="middle">
              {percent(tick)}
            </text>
            <text x={-6} y={y(tick) + 4} text-anchor="end">
              {percent(tick)}
            </text>
          </g>
        ))}
        <text x={SIZE / 2} y={SIZE + 34} text-anchor="middle">
          False positive rate
        </text>
        <text transform={`translate(-42 ${SIZE / 2}) rotate(-90)`} text-anchor="middle">
          True positive rate
        </text>
        <polyline stroke={colorOf(0)} points={roc.map(([falseRate, trueRate]) => `${x(falseRate)},${y(trueRate)}`).join(' ')} />
      </svg>
    </Card>
  )
}
