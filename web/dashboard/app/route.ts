// The URL's fragment holds the page and all of its settings, as in `#/jobs/ID/charts?x=time`, so that every view can be linked to.
import { useEffect, useState } from 'preact/hooks'
import { saveToken } from './client.ts'

export interface Route {
  path: string[]
  query: URLSearchParams
}

type Query = Record<string, string | string[] | undefined>

export function link(path: string[], query: Query = {}): string {
  return format({ path, query: changed(new URLSearchParams(), query) })
}

/** Changes settings of the current page, without a new entry in the browser's history. An undefined value removes the setting. */
export function setQuery(changes: Query): void {
  const { path, query } = currentRoute()
  history.replaceState(null, '', format({ path, query: changed(query, changes) }))
  dispatchEvent(new Event('hashchange'))
}

export function useRoute(): Route {
  const [route, setRoute] = useState(currentRoute)
  useEffect(() => {
    const update = (): void => {
      if (takeToken()) location.reload()
      setRoute(currentRoute())
    }
    addEventListener('hashchange', update)
    update()
    return () => removeEventListener('hashchange', update)
  }, [])
  return route
}

/** Saves the token of a `#token=…` URL and removes it from the address bar. Returns whether there was one. */
export function takeToken(): boolean {
  if (!location.hash.startsWith('#token=')) return false
  saveToken(decode(location.hash.slice('#token='.length)))
  history.replaceState(null, '', '#/')
  return true
}

function currentRoute(): Route {
  const [path = '', ...query] = location.hash.slice(1).split('?')
  return { path: path.split('/').filter(Boolean).map(decode), query: new URLSearchParams(query.join('?')) }
}

function format({ path, query }: Route): string {
  return `#/${path.map(encodeURIComponent).join('/')}${query.size > 0 ? `?${query}` : ''}`
}

function changed(query: URLSearchParams, changes: Query): URLSearchParams {
  for (const [name, values] of Object.entries(changes)) {
    query.delete(name)
    for (const value of [values ?? []].flat()) query.append(name, value)
  }
  return query
}

function decode(text: string): string {
  try {
    return decodeURIComponent(text)
  } catch {
    // A URL that was typed by hand may contain a plain percent sign.
    return text
  }
}
