// What drawings of many parts share.

import type { RefObject } from "preact";
import { useLayoutEffect, useState } from "preact/hooks";

export function useWidth(element: RefObject<HTMLElement | null>): number {
  const [width, setWidth] = useState(0);
  useLayoutEffect(() => {
    const measure = (): void => setWidth(element.current?.clientWidth ?? 0);
    const observer = new ResizeObserver(measure);
    if (element.current) observer.observe(element.current);
    measure();
    return () => observer.disconnect();
  }, [element]);
  return width;
}

/** Browsers leave a taller canvas blank. */
const MOST_PIXELS = 16_000;

/** Empty, sharp on dense screens, and measured in the pixels of the style sheet. */
export function blank(
  canvas: HTMLCanvasElement | null,
  width: number,
  height: number,
): CanvasRenderingContext2D | null {
  const pen = width > 0 ? canvas?.getContext("2d") : null;
  if (!canvas || !pen) return null;
  const scale = Math.min(devicePixelRatio, MOST_PIXELS / height);
  [canvas.width, canvas.height, canvas.style.height] = [width * scale, height * scale, `${height}px`];
  pen.scale(scale, scale);
  pen.font = `11px ${getComputedStyle(canvas).fontFamily}`;
  return pen;
}

export function fitted(pen: CanvasRenderingContext2D, text: string, width: number): string {
  const needs = pen.measureText(text).width;
  return needs <= width ? text : `${text.slice(0, Math.max(0, Math.floor((text.length * width) / needs) - 2))}…`;
}
