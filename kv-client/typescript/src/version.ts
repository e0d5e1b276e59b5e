// The library's version. A test compares it with package.json.

export const VERSION: string = "0.1.2";
