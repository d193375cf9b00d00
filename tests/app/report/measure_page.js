() => {
  const faults = [], texts = [], all = selector => [...document.querySelectorAll(selector)];
  for (const details of all("details")) details.open = true;
  if (document.documentElement.scrollWidth > innerWidth)
    faults.push(`the page scrolls sideways: ${document.documentElement.scrollWidth} px`);

  const canvas = document.createElement("canvas").getContext("2d", { willReadFrequently: true });
  const color = text => {  // Convert a CSS color to [red, green, blue, alpha]
    canvas.clearRect(0, 0, 1, 1);
    canvas.fillStyle = text;
    canvas.fillRect(0, 0, 1, 1);
    return [...canvas.getImageData(0, 0, 1, 1).data].map((part, i) => (i < 3 ? part : part / 255));
  };
  const luminance = rgb => {
    const [r, g, b] = rgb.map(p => (p /= 255) <= 0.04045 ? p / 12.92 : ((p + 0.055) / 1.055) ** 2.4);
    return 0.2126 * r + 0.7152 * g + 0.0722 * b;
  };
  const backgroundColor = element => {  // Alpha-composite the backgrounds of all ancestors
    const layers = [];
    for (let e = element; e; e = e.parentElement) layers.unshift(color(getComputedStyle(e).backgroundColor));
    return layers.reduce((under, over) => under.map((part, i) => part + (over[i] - part) * over[3]), [255, 255, 255]);
  };

  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  for (let node = walker.nextNode(); node; node = walker.nextNode()) {
    const words = node.data.trim(), parent = node.parentElement;
    if (!words || !parent.checkVisibility({ visibilityProperty: true }) || parent.closest("script, style, title")) continue;
    const style = getComputedStyle(parent), svg = parent.closest("svg"), name = `"${words.slice(0, 40)}"`;
    const size = parseFloat(style.fontSize) * (svg ? svg.getScreenCTM().a : 1);
    if (size < 10) faults.push(`${name} is ${size.toFixed(1)} px high`);
    const ink = luminance(color(svg ? style.fill : style.color)), ground = luminance(backgroundColor(svg ? svg : parent));
    const contrast = (Math.max(ink, ground) + 0.05) / (Math.min(ink, ground) + 0.05);
    if (contrast < 4.5) faults.push(`${name} has a contrast of ${contrast.toFixed(1)}`);
    for (const word of node.data.matchAll(/[^\s\/_-]+/g)) {
      const range = document.createRange();
      range.setStart(node, word.index);
      range.setEnd(node, word.index + word[0].length);
      const boxes = [...range.getClientRects()].filter(box => box.width > 0.5);
      if (new Set(boxes.map(box => Math.round(box.top))).size > 1 && style.writingMode === "horizontal-tb")
        faults.push(`"${word[0]}" is broken`);
      for (const box of boxes) texts.push({ box, word: word[0], node, parent });
    }
  }
  const isSticky = text => text.parent.closest("th:first-child, td:first-child, nav");
  texts.sort((a, b) => a.box.top - b.box.top);
  texts.forEach((a, i) => {
    for (let j = i + 1; j < texts.length && texts[j].box.top < a.box.bottom - 3; j++) {
      const b = texts[j], across = Math.min(a.box.right, b.box.right) - Math.max(a.box.left, b.box.left);
      const up = Math.min(a.box.bottom, b.box.bottom) - b.box.top;
      if (a.node !== b.node && across > 2 && up > 4 && !isSticky(a) && !isSticky(b)) faults.push(`"${a.word}" covers "${b.word}"`);
    }
  });
  return [...new Set(faults)];
}
