// A table that can be sorted, and that leaves out its least important columns if it would be too wide.
import { type ComponentChildren, Fragment, type RefObject, type VNode } from 'preact'
import { useEffect, useLayoutEffect, useRef, useState } from 'preact/hooks'
import { count, plural } from './format.ts'

export interface Column<T> {
  title: string
  /** Tells columns with equal titles apart. */
  id?: string
  /** A table that is too wide leaves out the columns with the highest ranks. A column without one always stays. */
  rank?: number
  cell: (row: T) => ComponentChildren
  /** The value to sort by. A column without it cannot be sorted. */
  sort?: (row: T) => string | number | null | undefined
  /** `number` aligns to the right, `wide` wraps its text, `tight` is as narrow as possible, and `minor` is hidden on a narrow screen. */
  class?: string
}

export function numberColumn<T>(title: string, get: (row: T) => number | null | undefined, format = count, extraClass = ''): Column<T> {
  return { title, cell: row => format(get(row)), sort: get, class: `number ${extraClass}` }
}

export function textColumn<T>(title: string, get: (row: T) => string | undefined, className?: string): Column<T> {
  return { title, cell: row => get(row) || '–', sort: get, class: className }
}

const PAGE_ROWS = 100
const collator = new Intl.Collator('en', { numeric: true })

/** No screen has room for more ranked columns, so the search for those that fit begins here. */
const MAX_RANKED_COLUMNS = 20

const idOf = <T,>({ id, title }: Column<T>): string => id ?? title

/** Returns the columns that fit into `frame`. They are tried before the browser paints, and again when the table's shape changes. */
function useFittingColumns<T>(columns: Column<T>[], rows: number, frame: RefObject<HTMLElement | null>, showsAll: boolean): Column<T>[] {
  const [width, setWidth] = useState(innerWidth)
  useEffect(() => {
    const update = (): void => setWidth(innerWidth)
    addEventListener('resize', update)
    return () => removeEventListener('resize', update)
  }, [])
  const ranked = columns.filter(({ rank }) => rank !== undefined).sort((a, b) => a.rank! - b.rank!)
  const shape = [width, rows, columns.length, ...ranked.map(idOf)].join('\n')
  const [fit, setFit] = useState<{ shape: string; kept: number }>()
  const kept = fit?.shape === shape ? fit.kept : Math.min(ranked.length, MAX_RANKED_COLUMNS)
  useLayoutEffect(() => {
    if (showsAll || kept === 0 || frame.current === null) return
    if (frame.current.scrollWidth > frame.current.clientWidth) setFit({ shape, kept: kept - 1 })
  })
  return columns.filter(column => ranked.indexOf(column) < kept)
}

interface TableProps<T> {
  rows: T[]
  /** A column may be false to leave it out. */
  columns: (Column<T> | false)[]
  rowKey?: (row: T) => string
  /** A text that gets the table's whole width, below its row. */
  note?: (row: T) => string | undefined
}

/** Renders a long list in parts, so that the page stays responsive. */
export function Table<T>(props: TableProps<T>): VNode {
  const [order, setOrder] = useState<{ id: string; sign: number }>()
  const [limit, setLimit] = useState(PAGE_ROWS)
  const [showsAll, setShowsAll] = useState(false)
  const frame = useRef<HTMLDivElement>(null)
  const all = props.columns.filter(column => column !== false)
  const fitting = useFittingColumns(all, Math.min(limit, props.rows.length), frame, showsAll)
  const columns = showsAll ? all : fitting
  const sort = all.find(column => idOf(column) === order?.id)?.sort
  const compare = (a: T, b: T): number => {
    const [x, y] = [sort?.(a), sort?.(b)]
    // Rows without a value come last in both directions.
    if (x === undefined || x === null || y === undefined || y === null)
      return Number(y !== undefined && y !== null) - Number(x !== undefined && x !== null)
    if (typeof x !== typeof y) return typeof x === 'number' ? -1 : 1
    return (order?.sign ?? 1) * (typeof x === 'number' && typeof y === 'number' ? x - y : collator.compare(String(x), String(y)))
  }
  const rows = sort === undefined ? props.rows : props.rows.toSorted(compare)
  return (
    <>
      <div class="scroll" ref={frame}>
        <table>
          <thead>
            <tr>
              {columns.map(column => {
                const { title, sort, class: className } = column
                const id = idOf(column)
                const sign = order?.id === id ? order.sign : 0
                return (
                  <th key={id} scope="col" class={className} aria-sort={sign === 0 ? undefined : sign > 0 ? 'ascending' : 'descending'}>
                    {sort === undefined ? (
                      title
                    ) : (
                      <button type="button" onClick={() => setOrder({ id, sign: -sign || 1 })}>
                        {title}
                      </button>
                    )}
                  </th>
                )
              })}
            </tr>
          </thead>
          <tbody>
            {rows.slice(0, limit).map((row, index) => (
              <Fragment key={props.rowKey?.(row) ?? index}>
                <tr>
                  {columns.map(column => (
                    <td key={idOf(column)} class={column.class}>
                      {column.cell(row)}
                    </td>
                  ))}
                </tr>
                {props.note?.(row) && (
                  <tr class="note">
                    <td colSpan={columns.length}>
                      <p>{props.note(row)}</p>
                    </td>
                  </tr>
                )}
              </Fragment>
            ))}
          </tbody>
        </table>
      </div>
      {rows.length > limit && (
        <button type="button" class="more" onClick={() => setLimit(limit * 3)}>
          Show more ({count(limit)} of {count(rows.length)})
        </button>
      )}
      {(showsAll || fitting.length < all.length) && (
        <button type="button" class="more-columns" onClick={() => setShowsAll(!showsAll)}>
          {showsAll ? 'Show only the columns that fit' : `Show ${plural(all.length - fitting.length, 'more column')}`}
        </button>
      )}
    </>
  )
}
