/**
 * Lets CodeMirror and xterm.js work under `style-src 'self'`. Import it before either of them.
 *
 * Both create `<style>` elements, and xterm.js sets `style` attributes, which the policy blocks. This module redirects
 * them to the CSS object model, which only scripts can use. Styles in markup stay blocked.
 */

const createElement = document.createElement.bind(document);

/** Returns an invisible element whose text is the content of a constructed style sheet. */
function styleElement(): HTMLElement {
  const sheet = new CSSStyleSheet();
  document.adoptedStyleSheets = [...document.adoptedStyleSheets, sheet];
  const element = createElement("template");
  Object.defineProperty(element, "textContent", { set: (text: string) => sheet.replaceSync(text) });
  element.remove = () => {
    document.adoptedStyleSheets = document.adoptedStyleSheets.filter((one) => one !== sheet);
    element.parentNode?.removeChild(element);
  };
  return element;
}

document.createElement = ((tag: string, options?: ElementCreationOptions) =>
  tag === "style" ? styleElement() : createElement(tag, options)) as typeof document.createElement;

HTMLSpanElement.prototype.setAttribute = function (this: HTMLSpanElement, name: string, value: string) {
  if (name === "style") this.style.cssText = value;
  else Element.prototype.setAttribute.call(this, name, value);
};

export {};
