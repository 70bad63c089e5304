/** A file or object. It is plain data, so it can be stored in an index and sent to another thread. */
export interface FileEntry {
  /** The absolute path or the URL from which the file is read. It contains no credentials. */
  url: string
  /** The path below the listed folder, with `/` between its parts. For a single file, this is its base name. */
  name: string
  /** The path as the user would write it, for messages. */
  displayName: string
  size: number
  /** The server's ETag. It is part of the fingerprint, and a read fails if it has changed. */
  etag?: string
  /** The modification time in milliseconds. It invalidates caches but is not part of the fingerprint, because copies differ in it. */
  modified?: number
  /** The values of the partition columns, if a table's metadata gives them. They replace those in the names of the folders. */
  partitions?: Record<string, string | number | null>
  /** The file's split, if the folder's metadata gives it. It replaces the one that the path names. */
  split?: 'train' | 'test'
}

/** The files that a path, URL or glob pattern names. */
export interface Listing {
  kind: 'file' | 'folder' | 'glob'
  /** The absolute path or URL of the folder that the files' names are relative to. */
  base: string
  displayName: string
  /** All files at any depth, sorted by name in UTF-16 code unit order. Hidden files and folders are left out. */
  files: FileEntry[]
  /** The names of the folders that contain no files, where the storage has folders. */
  emptyFolders: string[]
}

export interface ReadOptions {
  signal?: AbortSignal | undefined
}

/** Lists files and reads byte ranges. Implementations retry transient failures. */
export interface Storage {
  /**
   * @param location - a file, a folder or a glob pattern
   * @throws NotFoundError if it names nothing, InvalidParametersError if access is denied, UnreachableError if a server does not respond
   */
  list(location: string, options?: ReadOptions): Promise<Listing>
  /** Returns the file at `location`, or undefined if there is no such file. */
  stat(location: string, options?: ReadOptions): Promise<FileEntry | undefined>
  /**
   * Returns exactly `length` bytes. The caller must not modify them.
   *
   * @throws MalformedError if the file is shorter or has changed since it was listed
   */
  read(file: FileEntry, offset: number, length: number, options?: ReadOptions): Promise<Uint8Array>
  close(): Promise<void>
}

/** The storage that datasets read from. It accepts every supported kind of location. */
export interface DataStorage extends Storage {
  /** Returns the path of the file on this machine, for libraries that cannot read byte ranges. A remote file is downloaded first. */
  localPath(file: FileEntry, options?: ReadOptions): Promise<string>
  /**
   * Writes the manifest of a job's shared data. Only a storage that was created with `manifest` has this method. Call it once, when the
   * dataset has been indexed and its fingerprint computed.
   *
   * @param files - the files that the splits read; the files that this storage has read are added to them
   */
  writeManifest?(files: Iterable<FileEntry>): Promise<void>
}

/** The settings of a storage. They are plain data, so they can be sent to another thread or process. */
export interface StorageOptions {
  /**
   * The folders and URL prefixes that locations must be inside. A relative path is tried against each folder in order. If this is
   * undefined, any location is allowed and relative paths start at the working directory. If it is empty, no location is allowed.
   */
  dataRoots?: string[]
  /** A folder for cached data, which processes may share. If it is undefined, a temporary folder holds the blocks of remote files. */
  cache?: string
  /** The most disk space that cached blocks of remote and shared files use, in bytes. @default GRADMESH_CACHE_SIZE, or 10 GB */
  cacheSize?: number
  /**
   * The file to which {@link DataStorage.writeManifest} writes. It is set when a job is submitted with shared data.
   *
   * @internal
   */
  manifest?: string
  /**
   * Makes paths refer to the shared data of a job, which the node that listens on `socket` provides.
   *
   * @internal
   */
  shared?: { socket: string; job: string }
}
