// Shows the report of a test job: its metrics, its confusion matrix, and the results by class.
import type { VNode } from 'preact'
import { useLayoutEffect, useMemo, useRef, useState } from 'preact/hooks'
import type { ClassReport, Mistake, TestReport } from '../../../inference/types.ts'
import type { JobSummary } from '../../api-types.ts'
import { Card, Choice, Empty, Stats } from './components.tsx'
import { count, number, percent } from './format.ts'
import { RocCurve } from './roc-curve.tsx'
import { numberColumn, Table, textColumn } from './table.tsx'

/** A larger confusion matrix is drawn as an image, with one pixel per cell. */
const MAX_TABLE_CLASSES = 24
const MAX_MISTAKES = 10

interface Matrix {
  confusion: number[][]
  names: string[]
  /** The number of samples of each class. */
  totals: number[]
}

/** `n` samples of class `i` were predicted as class `j`. */
interface Cell {
  i: number
  j: number
  n: number
}

export function TestResults(props: { report: JobSummary['test']; query: URLSearchParams }): VNode {
  const report = props.report as Partial<TestReport> | undefined
  if (report === undefined) return <Empty title="No results">The results appear when the test has succeeded.</Empty>
  const { confusion, classes, topK, roc, mistakes, baseline } = report
  const nameOf = (i: number): string => classes?.[i]?.name ?? String(i)
  return (
    <>
      <Stats
        items={[
          ['Accuracy', percent(report.accuracy)],
          [`Top-${topK?.k} accuracy`, percent(topK?.accuracy)],
          ['Loss', number(report.loss)],
          ['Macro F1', number(report.macro?.f1)],
          ['AUC', number(report.auc)],
          ['Perplexity', number(report.perplexity)],
          ['MAE', number(report.mae), baseline && `last value: ${number(baseline.mae)}`],
          ['RMSE', number(report.rmse), baseline && `last value: ${number(baseline.rmse)}`],
          ['R²', number(report.r2)],
          ['Samples', count(report.samples)]
        ]}
      />
      <div class="columns">
        {confusion !== undefined && <Confusion confusion={confusion} names={confusion.map((_, i) => nameOf(i))} query={props.query} />}
        {classes !== undefined && (
          <Card title="Classes">
            <Table<ClassReport>
              rows={classes}
              columns={[
                textColumn('Class', row => row.name, 'wide'),
                numberColumn('Precision', row => row.precision, percent),
                numberColumn('Recall', row => row.recall, percent),
                numberColumn('F1', row => row.f1, number),
                numberColumn('Samples', row => row.support)
              ]}
            />
          </Card>
        )}
        {roc !== undefined && <RocCurve roc={roc} auc={report.auc} positive={nameOf(1)} />}
        {mistakes !== undefined && (
          <Card title="Wrongly predicted samples" aside={<small>those with the highest loss</small>}>
            <div class="limited">
              <Table<Mistake>
                rows={mistakes}
                columns={[
                  textColumn('Sample', ({ id }) => String(id), 'code wide'),
                  textColumn('Label', ({ label }) => nameOf(label)),
                  textColumn('Prediction', ({ prediction }) => nameOf(prediction)),
                  numberColumn('Loss', ({ loss }) => loss, number)
                ]}
              />
            </div>
          </Card>
        )}
      </div>
    </>
  )
}

function Confusion({ confusion, names, query }: Omit<Matrix, 'totals'> & { query: URLSearchParams }): VNode {
  const cells = query.get('cells') === 'percent' ? 'percent' : 'count'
  const totals = useMemo(() => confusion.map(row => row.reduce((sum, n) => sum + n, 0)), [confusion])
  const matrix = { confusion, names, totals }
  const mistakes = useMemo(() => {
    const all = confusion.flatMap((row, i) => row.flatMap((n, j) => (i !== j && n > 0 ? [{ i, j, n }] : [])))
    return all.sort((a, b) => b.n - a.n).slice(0, MAX_MISTAKES)
  }, [confusion])
  const small = names.length <= MAX_TABLE_CLASSES
  const choice = <Choice label="Cells" value={cells} options={{ count: 'Count', percent: '% of row' }} setting="cells" />
  return (
    <div class="stack">
      <Card
        title="Confusion matrix"
        aside={
          <>
            <small>rows are labels, columns are predictions</small>
            <span class="end">{small && choice}</span>
          </>
        }
      >
        {small ? <ConfusionTable {...matrix} inPercent={cells === 'percent'} /> : <ConfusionImage {...matrix} />}
      </Card>
      {mistakes.length > 0 && (
        <Card title="Most frequent mistakes">
          <Table<Cell>
            rows={mistakes}
            columns={[
              textColumn('Label', ({ i }) => names[i]),
              textColumn('Prediction', ({ j }) => names[j]),
              numberColumn('Samples', ({ n }) => n)
            ]}
          />
        </Card>
      )}
    </div>
  )
}

/** Correct predictions are blue and mistakes are orange. The square root of the fraction keeps rare mistakes visible. */
function cellColor({ confusion, totals }: Matrix, i: number, j: number): [red: number, green: number, blue: number, alpha: number] {
  const alpha = Math.sqrt(confusion[i][j] / (totals[i] || 1))
  return i === j ? [63, 99, 221, alpha] : [226, 104, 12, alpha]
}

function describeCell({ confusion, names, totals }: Matrix, i: number, j: number): string {
  return `${names[i]} predicted as ${names[j]}: ${count(confusion[i][j])} of ${count(totals[i])}`
}

function ConfusionTable(matrix: Matrix & { inPercent: boolean }): VNode {
  const { confusion, names, totals, inPercent } = matrix
  return (
    <div class="scroll">
      <table class={names.some(name => name.length > 4) ? 'confusion long-names' : 'confusion'}>
        <thead>
          <tr>
            <td />
            {names.map((name, j) => (
              <th key={j} scope="col" title={name}>
                <span>{name}</span>
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {confusion.map((row, i) => (
            <tr key={i}>
              <th scope="row" title={names[i]}>
                {names[i]}
              </th>
              {row.map((n, j) => {
                const color = cellColor(matrix, i, j)
                return (
                  <td
                    key={j}
                    title={describeCell(matrix, i, j)}
                    class={n === 0 ? 'zero' : color[3] > 0.75 ? 'strong' : undefined}
                    style={n === 0 ? {} : { background: `rgba(${color})` }}
                  >
                    {count(inPercent ? (100 * n) / (totals[i] || 1) : n)}
                  </td>
                )
              })}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  )
}

function ConfusionImage(matrix: Matrix): VNode {
  const canvas = useRef<HTMLCanvasElement>(null)
  const [caption, setCaption] = useState('Point at a cell to read it.')
  const size = matrix.names.length
  useLayoutEffect(() => {
    const image = new ImageData(size, size)
    for (let cell = 0; cell < size * size; cell++) {
      const [red, green, blue, alpha] = cellColor(matrix, Math.floor(cell / size), cell % size)
      image.data.set([red, green, blue, alpha * 255], cell * 4)
    }
    canvas.current?.getContext('2d')?.putImageData(image, 0, 0)
  }, [matrix.confusion])
  const point = ({ offsetX, offsetY }: PointerEvent): void => {
    const index = (offset: number): number =>
      Math.max(0, Math.min(size - 1, Math.floor((offset / (canvas.current?.clientWidth ?? 1)) * size)))
    setCaption(describeCell(matrix, index(offsetY), index(offsetX)))
  }
  return (
    <>
      <canvas class="confusion" ref={canvas} width={size} height={size} onPointerMove={point} />
      <p class="footnote">{caption}</p>
    </>
  )
}
