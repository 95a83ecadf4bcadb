// The modules and globals that the scripts in vendor/ define, as far as the console uses them.

/** Anything that Preact can render. Strings become text, never markup. */
type View = object | string | number | boolean | null | undefined;

/** A response of the HTTP API. proto/quorate/v1 defines the fields. */
// biome-ignore lint/suspicious/noExplicitAny: the API's JSON is typed by the protocol, not by the console
type Json = Record<string, any>;

declare module "*/preact.mjs" {
  export function h(type: unknown, props: object | null, ...children: View[]): View;
  export function render(view: View, parent: Element): void;
}

declare module "*/hooks.mjs" {
  export function useState<T>(initial: T | (() => T)): [T, (next: T | ((previous: T) => T)) => void];
  export function useEffect(effect: () => unknown, inputs?: unknown[]): void;
  export function useLayoutEffect(effect: () => unknown, inputs?: unknown[]): void;
  export function useMemo<T>(compute: () => T, inputs: unknown[]): T;
  export function useRef<T>(initial: T): { current: T };
  export function useErrorBoundary(): [unknown, () => void];
}

declare const htm: {
  bind(h: typeof import("*/preact.mjs").h): (strings: TemplateStringsArray, ...values: unknown[]) => View;
};

declare const uPlot: typeof import("./vendor/uplot/uPlot");
