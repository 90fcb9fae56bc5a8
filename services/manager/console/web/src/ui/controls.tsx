/**
 * Selects, switches and checkboxes, built on Base UI, and number inputs. With a `name`, each is part of its form's data.
 *
 * Not here: text inputs (`basics.tsx`), and pickers with a search (`pickers.tsx`), whose code the first pages do not load.
 */

import { Checkbox as BaseCheckbox } from "@base-ui/react/checkbox";
import { Radio } from "@base-ui/react/radio";
import { RadioGroup } from "@base-ui/react/radio-group";
import { Select } from "@base-ui/react/select";
import { Switch } from "@base-ui/react/switch";
import { Toggle } from "@base-ui/react/toggle";
import { ToggleGroup } from "@base-ui/react/toggle-group";
import { type ReactNode, useId, useState } from "react";
import { type FieldProps, useField } from "./basics";
import { Icon } from "./icons";
import { type NumberRules, numberProblem } from "./units";

/** `hint` explains the option in a second line. */
export type Option<T = string> = { value: T; text: string; hint?: string | undefined };

export const plainOptions = (values: Iterable<string>): Option[] =>
  [...new Set(values)].map((value) => ({ value, text: value }));

export function OptionText({ option }: { option: Option<unknown> }) {
  return (
    <span className="option-text">
      {option.text}
      {option.hint && <span className="hint"> {option.hint}</span>}
    </span>
  );
}

type SelectProps = FieldProps & {
  name?: string | undefined;
  options: readonly Option[];
  value?: string | undefined;
  /** Without `value`, the field starts with this option, or else with the first. */
  defaultValue?: string | undefined;
  onChange?: (value: string) => void;
};

export function SelectField({ name, options, value, defaultValue, onChange, ...field }: SelectProps) {
  const { frame, described } = useField(name, field);
  const [chosen, setChosen] = useState(defaultValue);
  const current = value ?? chosen ?? options[0]?.value ?? "";
  const choose = (next: string | null) => {
    if (next === null) return;
    setChosen(next);
    onChange?.(next);
  };
  return frame(
    <Select.Root name={name} value={current} onValueChange={choose} modal={false}>
      <Select.Trigger className="select" {...described}>
        <span>{options.find((one) => one.value === current)?.text ?? (current || "Choose…")}</span>
        <Icon name="chevron" />
      </Select.Trigger>
      <Select.Portal>
        <Select.Positioner className="menu-positioner" sideOffset={4} align="start" alignItemWithTrigger={false}>
          <Select.Popup className="menu options">
            <Select.List aria-label={field.label}>
              {options.map((option) => (
                <Select.Item key={option.value} value={option.value} label={option.text} className="menu-item">
                  <span className="menu-check">{option.value === current && <Icon name="check" />}</span>
                  <OptionText option={option} />
                </Select.Item>
              ))}
            </Select.List>
          </Select.Popup>
        </Select.Positioner>
      </Select.Portal>
    </Select.Root>,
  );
}

type RadioProps = { label: string; options: readonly Option[]; value: string; onChange: (value: string) => void };

/** Selects one of a few options that each need an explanation. */
export function RadioField({ label, options, value, onChange }: RadioProps) {
  const id = useId();
  return (
    <div className="field">
      <span id={id} className="field-label">
        {label}
      </span>
      <RadioGroup aria-labelledby={id} className="radio-cards" value={value} onValueChange={onChange}>
        {options.map((option) => (
          <label key={option.value}>
            <Radio.Root value={option.value} className="radio" />
            <OptionText option={option} />
          </label>
        ))}
      </RadioGroup>
    </div>
  );
}

type CheckboxProps = {
  label: string;
  /** Leaves the label to screen readers, as in the rows of a table. */
  hideLabel?: boolean;
  name?: string | undefined;
  checked?: boolean | undefined;
  indeterminate?: boolean;
  onChange?: ((checked: boolean) => void) | undefined;
};

export function Checkbox({ label, hideLabel, name, checked, indeterminate = false, onChange }: CheckboxProps) {
  return (
    <label className="check">
      <BaseCheckbox.Root
        className="checkbox"
        name={name}
        checked={checked}
        indeterminate={indeterminate}
        onCheckedChange={(next) => onChange?.(next)}
      >
        <Icon name={indeterminate ? "minus" : "check"} />
      </BaseCheckbox.Root>
      <span className={hideLabel ? "visually-hidden" : undefined}>{label}</span>
    </label>
  );
}

/** An option of one action. A setting that stays in force is a {@link SwitchField}. */
export function CheckField({ hint, ...checkbox }: CheckboxProps & { hint?: ReactNode }) {
  return (
    <div className="field check-field">
      <Checkbox {...checkbox} />
      {hint && <p className="hint">{hint}</p>}
    </div>
  );
}

type SwitchProps = FieldProps & { name?: string | undefined; checked: boolean; onChange: (checked: boolean) => void };

export function SwitchField({ name, checked, onChange, ...field }: SwitchProps) {
  const { frame, described } = useField(name, field);
  return frame(
    <Switch.Root
      className="toggle"
      nativeButton
      render={<button type="button" />}
      checked={checked}
      onCheckedChange={(next) => onChange(next)}
      {...described}
    >
      <Switch.Thumb />
    </Switch.Root>,
  );
}

type NumberProps = FieldProps &
  NumberRules & {
    name?: string | undefined;
    defaultValue: number | undefined;
    /** Gets `null` if the input is empty or invalid. An invalid one keeps its form from being submitted. */
    onChange: (value: number | null) => void;
    unit?: string | undefined;
    required?: boolean | undefined;
    placeholder?: string | undefined;
  };

/** Base UI's input and the browser's own both guess at text such as "2,048", and would save another number than was meant. */
export function NumberField({
  name,
  defaultValue,
  onChange,
  unit,
  min,
  max,
  decimal,
  required,
  placeholder,
  ...field
}: NumberProps) {
  const { frame, described } = useField(name, field);
  const [text, setText] = useState(
    defaultValue?.toLocaleString("en-US", { useGrouping: false, maximumFractionDigits: 12 }) ?? "",
  );
  const change = (input: HTMLInputElement) => {
    const typed = input.value.trim();
    const problem = typed && numberProblem(typed, { min, max, decimal });
    input.setCustomValidity(problem);
    setText(input.value);
    onChange(typed && !problem ? Number(typed) : null);
  };
  return frame(
    <div className="number">
      <input
        inputMode={decimal ? "decimal" : "numeric"}
        autoComplete="off"
        required={required}
        placeholder={placeholder}
        value={text}
        onChange={({ target }) => change(target)}
        {...described}
      />
      {unit && <span className="quiet-text">{unit}</span>}
    </div>,
  );
}

type SegmentedProps = { label: string; options: readonly string[]; value: string; onChange: (value: string) => void };

/** Selects one of a few short options. */
export function Segmented({ label, options, value, onChange }: SegmentedProps) {
  return (
    <ToggleGroup
      className="segmented"
      aria-label={label}
      value={[value]}
      onValueChange={([next]) => next && onChange(next)}
    >
      {options.map((option) => (
        <Toggle key={option} value={option}>
          {option}
        </Toggle>
      ))}
    </ToggleGroup>
  );
}
