"""Translate characters for pdfLaTeX, and warn of text that it still cannot typeset."""

from __future__ import annotations

import re
import sys
import unicodedata
from collections.abc import Iterable

# Pairs of a character and the name of its LaTeX command.
_SYMBOLS = """
    ± pm  ∓ mp  · cdot  ⋅ cdot  × times  ÷ div  ∗ ast  ∘ circ  ⊕ oplus  ⊗ otimes  ⊙ odot
    ≥ geq  ≤ leq  ≠ neq  ≈ approx  ∼ sim  ≃ simeq  ≡ equiv  ≪ ll  ≫ gg  ∝ propto  ⊥ perp
    → to  ← leftarrow  ↔ leftrightarrow  ⇒ Rightarrow  ↑ uparrow  ↓ downarrow  ↗ nearrow  ↘ searrow
    ∞ infty  ∇ nabla  ∂ partial  ∑ sum  ∏ prod  √ surd  ∥ parallel  ℓ ell  ∆ Delta  ∅ emptyset
    ∈ in  ∉ notin  ⊂ subset  ⊆ subseteq  ∪ cup  ∩ cap  ∀ forall  ∃ exists  ⟨ langle  ⟩ rangle
    ★ bigstar  ⋆ star  ✓ checkmark  ✔ checkmark  ✗ times
    α alpha  β beta  γ gamma  δ delta  ε varepsilon  ϵ epsilon  ζ zeta  η eta  θ theta  ϑ vartheta
    ι iota  κ kappa  λ lambda  μ mu  µ mu  ν nu  ξ xi  π pi  ϖ varpi  ρ rho  ϱ varrho  σ sigma
    ς varsigma  τ tau  υ upsilon  φ varphi  ϕ phi  χ chi  ψ psi  ω omega
    Γ Gamma  Δ Delta  Θ Theta  Λ Lambda  Ξ Xi  Π Pi  Σ Sigma  Υ Upsilon  Φ Phi  Ψ Psi  Ω Omega
"""
_MATH = dict(re.findall(r"(\S) (\w+)", _SYMBOLS))
"""Character → the command that typesets it in math mode."""
_REPLACEMENTS = {
    **{character: f"\\{character}" for character in "&%$#_{}"},
    **{character: f"${character}$" for character in "<>|"},
    **{character: f"$\\{command}$" for character, command in _MATH.items()},
    # LaTeX has no commands for the Greek letters that look like Latin ones.
    **dict(zip("ΑΒΕΖΗΙΚΜΝΟΡΤΧο", "ABEZHIKMNOPTXo", strict=True)),
    "\\": r"\textbackslash{}",
    "~": r"\textasciitilde{}",
    "^": r"\textasciicircum{}",
    "`": r"\textasciigrave{}",
    "²": "$^2$",
    "–": "--",
    "−": "$-$",
    "†": r"$^\dagger$",
    # The text forms of these marks may be bitmap fonts, which publishers refuse.
    "‡": r"$\ddagger$",
    "§": r"$\S$",
    "¶": r"$\P$",
    "\N{PRIME}": "$'$",
}
_NATIVE = frozenset(
    "¡¢£¤¥¦§¨©¬®¯°´¶¸¼½¾¿‐‑‒—―‖‘’“”‡•…‰€™"
    "ÀÁÂÃÄÅÆÇÈÉÊËÌÍÎÏÑÒÓÔÕÖØÙÚÛÜÝßàáâãäåæçèéêëìíîïñòóôõöøùúûüýÿ"
    "ĀāĂăĆćĈĉĊċČčĎďĒēĔĕĖėĚěĜĝĞğĠġĢģĤĥĨĩĪīĬĭİıĴĵĶķĹĺĻļĽľŁłŃńŅņŇňŌōŎŏŐőŒœŔŕŖŗŘřŚśŜŝŞşŠšŢţŤť"
    "ŨũŪūŬŭŮůŰűŴŵŶŷŸŹźŻżŽžȘșȚț"
)
"""The characters beyond ASCII that pdfLaTeX typesets without any package."""
_SCRIPTS = {"<super>": "textsuperscript", "<sub>": "textsubscript"}
"""Unicode's tag for a raised or lowered character → the LaTeX command that places it so."""
_MORE_COMMANDS = """
    frac dfrac binom sqrt left right text operatorname overline overset underset boldsymbol
    mathrm mathbf mathit mathsf mathtt mathcal mathbb mathfrak hat widehat tilde widetilde bar vec
    dot ddot check breve log ln exp min max arg sup inf lim sin cos tanh det dim int quad qquad S P
    le ge ne gets rightarrow mapsto mid vert Vert lfloor rfloor lceil rceil top prime dagger ddagger
    dots ldots cdots bullet diamond setminus supset supseteq wedge vee neg lesssim gtrsim varnothing
"""
_COMMANDS = {*_MATH.values(), *re.findall(r"\w+", _MORE_COMMANDS)}
"""Commands of LaTeX, amsmath and amssymb. Matplotlib also draws some that they do not define."""
_STRICTER_SYNTAX = re.compile(
    r"\\text\{[^}]*[_^\\]"  # mathematics inside text
    r"|[_^]\s*\\(?:sqrt|left|operatorname|over|under|wide|hat|tilde|bar|vec|d?dot|check|breve|bold"
    r"|dfrac|binom|log|ln|exp|min|max|arg|sup|inf\b|lim|sin|cos|tanh|det|dim)"  # no braces
    r"|\^(?:\w|\\\w+|\{[^}]*\})'"  # a prime after a superscript
    r"|\\[\"'`~.^]"  # a text accent
)
"""Constructs that matplotlib draws but LaTeX refuses."""


def translate(character: str) -> str:
    """Return the LaTeX source for one character.

    A character without a translation is kept, because XeLaTeX and LuaLaTeX may typeset it.
    """
    category = unicodedata.category(character)
    if character in _REPLACEMENTS:
        return _REPLACEMENTS[character]
    if category == "Cc" or category.startswith("Z"):  # control characters and spaces
        return " "
    if category == "Cf" or "VARIATION SELECTOR" in unicodedata.name(character, ""):  # invisible
        return ""
    if character.isascii() or character in _NATIVE:
        return character
    # Unicode defines subscripts, ligatures and mathematical alphabets in terms of plain letters.
    plain = unicodedata.normalize("NFKC", character)
    if plain == character:
        return character
    source = "".join(map(translate, plain))
    script = _SCRIPTS.get(unicodedata.decomposition(character).partition(" ")[0])
    return f"\\{script}{{{source}}}" if script else source


def notes(paragraphs: Iterable[str]) -> str:
    """Return the source of small paragraphs below a table, or "" if there are none."""
    text = "".join(f"    {paragraph}\\par\n" for paragraph in paragraphs)
    return f"  \\par\\smallskip{{\\footnotesize\\raggedright\n{text}  }}\n" if text else ""


def warn_of_problems(name: str, sources: Iterable[str]) -> None:
    """Print a warning for text in the LaTeX `sources` of an export that would stop pdfLaTeX."""
    source = "".join(sources)
    unsupported = [
        character
        for character in dict.fromkeys(source)
        if not character.isascii() and character not in _NATIVE
    ]
    if unsupported:
        codes = ", ".join(f"U+{ord(character):04X}" for character in unsupported[:5])
        print(
            f"warning: {name}: pdflatex cannot typeset some characters ({codes}); choose another "
            "name with --label, or compile with xelatex and a font that has them",
            file=sys.stderr,
        )
    # In these sources, every unescaped dollar sign opens or closes a formula.
    # The first alternative skips escaped characters and yields an empty, harmless match.
    formulas = re.findall(r"\\.|\$((?:\\.|[^$\\])+)\$", source)
    for formula in dict.fromkeys(formulas):
        commands = re.findall(r"\\([A-Za-z]+)", formula)
        if not _COMMANDS.issuperset(commands) or _STRICTER_SYNTAX.search(formula):
            print(
                f"warning: {name}: LaTeX may refuse the formula ${formula}$; if it does, load the "
                "package that defines its commands, or change it with --label",
                file=sys.stderr,
            )
