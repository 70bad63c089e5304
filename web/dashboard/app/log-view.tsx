import type { VNode } from 'preact'
import { useLayoutEffect, useRef } from 'preact/hooks'
import { Card, Choice, matches, Search } from './components.tsx'
import { count, timeOfDay } from './format.ts'

export interface Line {
  level: string
  source: string
  text: string
  time?: number
}

interface Props {
  title: string
  lines: Line[]
  /** The number of lines, including dropped ones. */
  total: number
  query: URLSearchParams
  /** A further control. */
  filter?: VNode
}

/** Shows log lines. It follows new lines unless the user has scrolled up. */
export function LogView({ title, lines, total, query, filter }: Props): VNode {
  const search = query.get('text') ?? ''
  const level = query.get('level') === 'warn' ? 'warn' : 'all'
  const shown = lines.filter(
    line => (level === 'all' || line.level === 'warn' || line.level === 'error') && matches(search, line.text, line.source)
  )
  const box = useRef<HTMLDivElement>(null)
  const following = useRef(true)
  useLayoutEffect(() => {
    if (following.current) box.current?.scrollTo({ top: box.current.scrollHeight })
  }, [total, shown.length])
  const controls = (
    <>
      <small>
        {count(shown.length)} of {count(total)}
      </small>
      <span class="end" />
      {filter}
      <Choice label="Level" value={level} options={{ all: 'All', warn: 'Warnings and errors' }} setting="level" />
      <Search label="Filter lines" value={search} setting="text" />
    </>
  )
  return (
    <Card title={title} aside={controls}>
      <div
        class="log"
        role="log"
        ref={box}
        onScroll={({ currentTarget: { scrollTop, scrollHeight, clientHeight } }) => {
          following.current = scrollHeight - scrollTop - clientHeight < 20
        }}
      >
        {shown.length === 0 && <div>{total === 0 ? 'Nothing has been logged.' : 'No line matches.'}</div>}
        {shown.map((line, index) => (
          <div key={index} data-level={line.level}>
            <span>{timeOfDay(line.time)}</span>
            <b>{line.level}</b>
            <span>{line.source}</span>
            <p>{line.text}</p>
          </div>
        ))}
      </div>
    </Card>
  )
}
