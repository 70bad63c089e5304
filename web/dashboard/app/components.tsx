// The building blocks that all pages share.
import type { ComponentChildren, VNode } from 'preact'
import type { Polled } from './client.ts'
import { percent } from './format.ts'
import { setQuery } from './route.ts'

interface Parent {
  children?: ComponentChildren
}

const PALETTE = ['#4a72f0', '#ee7d22', '#17a589', '#d6489c', '#9465e0', '#c2a000', '#1fa3d6', '#e5484d', '#6fa82e', '#a1785c']

/** Returns the color of a curve. The colors are legible in both themes. */
export function colorOf(index: number): string {
  return PALETTE[index % PALETTE.length]
}

export function Swatch({ color }: { color: string }): VNode {
  return <span class="swatch" style={{ background: color }} />
}

export function Card({ title, aside, children }: Parent & { title: string; aside?: ComponentChildren }): VNode {
  return (
    <section class="card" aria-label={title}>
      <header>
        <h2>{title}</h2>
        {aside}
      </header>
      {children}
    </section>
  )
}

export function Empty({ title, children }: Parent & { title: string }): VNode {
  return (
    <div class="empty">
      <strong>{title}</strong>
      <p>{children}</p>
    </div>
  )
}

export function Notice({ tone = 'warning', children }: Parent & { tone?: 'warning' | 'bad' | 'neutral' }): VNode {
  return (
    <p class={`notice ${tone}`} role={tone === 'bad' ? 'alert' : 'status'}>
      {children}
    </p>
  )
}

/** Shows the answer to a request, or that it is loading or has failed. The page's banner already reports a lost connection. */
export function Loaded<T>({ from: { value, error }, children }: { from: Polled<T>; children: (value: T) => ComponentChildren }): VNode {
  if (value === undefined && error !== undefined) return <Empty title="This cannot be loaded now">{error.message} Trying again…</Empty>
  if (value === undefined)
    return (
      <div class="empty loading" role="status">
        Loading…
      </div>
    )
  return (
    <>
      {error !== undefined && !error.disconnected && <Notice>This view may be out of date: {error.message}</Notice>}
      {children(value)}
    </>
  )
}

const TONES = {
  good: ['done', 'alive'],
  active: ['running', 'starting', 'busy'],
  warning: ['paused', 'stopping', 'suspect', 'draining', 'drained'],
  bad: ['failed', 'dead', 'cannot write']
}

export function toneOf(state: string): string {
  return Object.entries(TONES).find(([, states]) => states.includes(state))?.[0] ?? 'neutral'
}

/** Shows the state of a job, node or actor. */
export function Badge({ state }: { state: string }): VNode {
  return <span class={`badge ${toneOf(state)}`}>{state}</span>
}

export function Progress({ value }: { value: number | undefined }): VNode {
  return <progress value={value ?? 0} aria-label="Progress" title={percent(value)} />
}

/** Shows a row of headline figures. Those without a value are left out. */
export function Stats({ items }: { items: [label: string, value: string | false, note?: string][] }): VNode {
  return (
    <dl class="stats">
      {items
        .filter(([, value]) => value !== false && value !== '–')
        .map(([label, value, note]) => (
          <div key={label}>
            <dt>{label}</dt>
            <dd>
              {value} {note && <small>{note}</small>}
            </dd>
          </div>
        ))}
    </dl>
  )
}

interface ChoiceProps<T extends string> {
  label: string
  value: T
  /** The text of each value's button. */
  options: Record<T, string>
  /** The key in the URL's query that stores the choice. */
  setting: string
  /** The keys of other settings, which a new choice removes. */
  resets?: string[]
}

/** A row of buttons of which one is selected. */
export function Choice<T extends string>({ label, value, options, setting, resets = [] }: ChoiceProps<T>): VNode {
  const choose = (option: T): void => setQuery({ [setting]: option, ...Object.fromEntries(resets.map(key => [key, undefined])) })
  return (
    <fieldset class="choice" aria-label={label}>
      {(Object.keys(options) as T[]).map(option => (
        <button key={option} type="button" aria-pressed={option === value} onClick={() => choose(option)}>
          {options[option]}
        </button>
      ))}
    </fieldset>
  )
}

/** A search field. `setting` is the key in the URL's query that stores its text. */
export function Search({ label, value, setting = 'search' }: { label: string; value: string; setting?: string }): VNode {
  const store = (text: string): void => setQuery({ [setting]: text || undefined })
  return <input type="search" aria-label={label} placeholder={label} value={value} onInput={event => store(event.currentTarget.value)} />
}

/** Returns whether each word of a search occurs in one of the texts. */
export function matches(search: string, ...texts: (string | undefined)[]): boolean {
  const text = texts.join(' ').toLowerCase()
  return search
    .toLowerCase()
    .split(/\s+/)
    .every(word => text.includes(word))
}
