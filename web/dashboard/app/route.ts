// The URL's fragment holds the page and all of its settings, as in `#/jobs/ID/charts?x=time`, so that every view can be linked to.
import { useEffect, useState } from 'preact/hooks'

export interface Route {
  path: string[]
  query: URLSearchParams
}

type Query = Record<string, string | string[] | undefined>

const TOKEN_PREFIX = '#token='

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
      if (!location.hash.startsWith(TOKEN_PREFIX)) setRoute(currentRoute())
    }
    addEventListener('hashchange', update)
    update()
    return () => removeEventListener('hashchange', update)
  }, [])
  return route
}

/** Returns the token of the latest `#token=…` URL that was opened, and a function that forgets it. It does not stay in the address bar. */
export function useOfferedToken(): [token: string | undefined, forget: () => void] {
  const [token, setToken] = useState(takeToken)
  useEffect(() => {
    const update = (): void => {
      const taken = takeToken()
      if (taken === undefined) return
      setToken(taken)
      dispatchEvent(new Event('hashchange'))
    }
    addEventListener('hashchange', update)
    return () => removeEventListener('hashchange', update)
  }, [])
  return [token, () => setToken(undefined)]
}

function takeToken(): string | undefined {
  if (!location.hash.startsWith(TOKEN_PREFIX)) return undefined
  const token = decode(location.hash.slice(TOKEN_PREFIX.length))
  history.replaceState(null, '', '#/')
  return token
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
